//! CPU time of processes, from Linux's `/proc`.

use std::fs;
use std::time::Duration;

use crate::Result;

/// The unit of the times in `/proc/PID/stat`.
const TICK: Duration = Duration::from_millis(10);

/// Returns the CPU time of a process's live threads, to the nanosecond.
pub(crate) fn of_threads(pid: u32) -> Result<Duration> {
    let mut time = Duration::ZERO;
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        // The thread may have exited since it was listed.
        if let Ok(text) = fs::read_to_string(thread?.path().join("schedstat")) {
            let nanoseconds = text.split_whitespace().next().ok_or("schedstat is empty")?;
            time += Duration::from_nanos(nanoseconds.parse()?);
        }
    }
    Ok(time)
}

/// Returns the CPU time of a process and its children, including those that have exited.
pub(crate) fn with_children(parent: u32) -> Result<Duration> {
    let mut time = Stat::read(parent)?.exited_children;
    for entry in fs::read_dir("/proc")? {
        if let Ok(pid) = entry?.file_name().to_string_lossy().parse()
            && let Ok(stat) = Stat::read(pid)
            && (pid == parent || stat.parent == parent)
        {
            // Both are lower bounds: one omits exited threads, and the other is rounded to ticks.
            time += of_threads(pid).unwrap_or_default().max(stat.own);
        }
    }
    Ok(time)
}

struct Stat {
    parent: u32,
    own: Duration,
    exited_children: Duration,
}

impl Stat {
    fn read(pid: u32) -> Result<Self> {
        let path = format!("/proc/{pid}/stat");
        let text = fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))?;
        // Fields are numbered as in proc(5). The second is a name that may contain spaces.
        let (_, rest) = text.rsplit_once(") ").ok_or("stat has no process name")?;
        let field = |number: usize| rest.split(' ').nth(number - 3).unwrap_or("").parse::<u32>();
        Ok(Self {
            parent: field(4)?,
            own: TICK * (field(14)? + field(15)?),
            exited_children: TICK * (field(16)? + field(17)?),
        })
    }
}
