//! Formatting shared by the CLI and the dashboard.

use alkstore::{BoxedStore, Job};
use jiff::Timestamp;

/// Drops the large parts of a job, which no table shows.
pub fn summary(mut job: Job) -> Job {
    job.payload = Vec::new();
    job.output = None;
    job.errors = Vec::new();
    job.progress = job
        .progress
        .map(|progress| truncate(&String::from_utf8_lossy(&progress), 200).into_bytes());
    job.last_error = job.last_error.map(|error| truncate(&error, 2000));
    job
}

/// Truncates `text` to `max` characters, adding an ellipsis if it was longer.
pub fn truncate(text: &str, max: usize) -> String {
    match text.char_indices().nth(max) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Formats a Unix timestamp given in seconds.
pub fn time(second: i64) -> String {
    match Timestamp::from_second(second) {
        Ok(time) => time.to_string(),
        Err(_) => "never".to_owned(),
    }
}

/// Formats a duration in the largest unit that fits into it at least twice.
pub fn duration(seconds: i64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} d", seconds / 86_400),
    }
}

/// Formats a value from `Stats::facts`, as a size if its name ends in `_bytes`.
pub fn fact(name: &str, value: i64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    if !name.ends_with("_bytes") {
        return value.to_string();
    }
    let mut size = value;
    let mut unit = 0;
    while size >= 10_240 && unit + 1 < UNITS.len() {
        size /= 1024;
        unit += 1;
    }
    format!("{size} {}", UNITS[unit])
}

/// Formats a number of jobs.
pub fn jobs(count: u64) -> String {
    format!("{count} job{}", if count == 1 { "" } else { "s" })
}

/// Returns the store's Unix time in seconds. Stored times come from that clock, which may differ from
/// this host's.
pub async fn store_now(store: &BoxedStore) -> alkstore::Result<i64> {
    let now = store.now().await?;
    Ok(Timestamp::try_from(now).map_or(i64::MAX, |now| now.as_second()))
}

/// Payload previews are truncated to this many characters.
const MAX_PREVIEW_CHARS: usize = 200;

/// Drops the job's large fields, keeping a short preview of the payload.
pub fn preview(job: Job) -> Job {
    let preview = truncate(&String::from_utf8_lossy(&job.payload), MAX_PREVIEW_CHARS);
    let mut job = summary(job);
    job.payload = preview.into_bytes();
    job
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_their_largest_unit() {
        let shown = [5, 119, 7199, 7200, 200_000].map(duration);
        assert_eq!(shown, ["5 s", "119 s", "119 min", "2 h", "2 d"]);
        assert_eq!(time(0), "1970-01-01T00:00:00Z");
        assert_eq!(time(i64::MAX), "never");
        assert_eq!(truncate("café", 3), "caf…");
        assert_eq!(
            (fact("wal_bytes", 90_000), fact("listening", 1)),
            ("87 KiB".into(), "1".into())
        );
        assert_eq!((jobs(1), jobs(2)), ("1 job".into(), "2 jobs".into()));
    }
}
