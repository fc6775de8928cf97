//! Operations on many rows, at one size and at ten times as many rows.
//!
//! `ALKSTORE_SIZE` is the number of rows in the smaller run. Their payloads total 5 MB. Any size but
//! `small` also adds the slower operations, and compares times.

#![allow(clippy::print_stdout, reason = "the figures are for the reader")]

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use alkstore::{EnqueueOpts, Job, JobState, OnConflict, QueueOpts, Record, Result, StreamEvent};
use rstest::rstest;

use crate::support::Target;

/// Arguments for a shell. The first [`QUICK`] ones always run.
const COMMANDS: [&str; 8] = [
    "jobs work --dead --limit 1000",
    "requeue work --all",
    "copy \"$ALKSTORE_URL\" \"$COPY\"",
    "requeue work --all --yes",
    "purge work --all --yes --url \"$COPY\"",
    "tail events --after 0",
    "export > file",
    "import --url \"$IMPORT\" < file",
];
const QUICK: usize = 5;

struct Cost {
    operation: &'static str,
    time: Duration,
    /// Peak of the resident memory of a command.
    mib: Option<usize>,
}

fn measure(operation: &'static str, command: &mut Command) -> Cost {
    let (begun, mut mib) = (Instant::now(), None);
    let mut child = command
        .stdout(Stdio::null())
        .spawn()
        .expect("the command starts");
    while child.try_wait().expect("a status").is_none() {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap_or_default();
        let kib = status
            .split_whitespace()
            .skip_while(|word| *word != "VmHWM:")
            .nth(1);
        mib = kib
            .and_then(|kib| kib.parse::<usize>().ok())
            .map(|kib| kib >> 10)
            .or(mib);
        std::thread::sleep(Duration::from_millis(2));
    }
    assert!(child.wait().expect("a status").success(), "{operation}");
    Cost {
        operation,
        time: begun.elapsed(),
        mib,
    }
}

async fn commands(new: fn() -> Target, rows: usize, bytes: usize, all: bool) -> Result<Vec<Cost>> {
    let (target, copy, imported) = (new(), new(), new());
    let store = target.open().await;
    let import = store.import("test").await?;
    for ids in Vec::from_iter((1..).take(rows)).chunks((1 << 20) / bytes + 1) {
        let jobs = ids.iter().map(|id| {
            let mut job = Job::new(*id, "work", vec![b'1'; bytes]);
            (job.state, job.died_at, job.last_error) =
                (JobState::Dead, Some(1), Some("failed".into()));
            (job.max_attempts, job.visibility_timeout_s) = (1, 1);
            Record::Job(Box::new(job))
        });
        let event = |id: &i64| Record::Event(StreamEvent::new("events", *id, vec![b'1'; bytes], 1));
        import
            .write(&Vec::from_iter(
                jobs.chain(ids.iter().filter(|_| all).map(event)),
            ))
            .await?;
    }
    import.finish().await?;
    store.close().await;
    let folder = tempfile::tempdir().expect("a folder");
    let urls = [
        ("ALKSTORE_URL", target.url()),
        ("COPY", copy.url()),
        ("IMPORT", imported.url()),
    ];
    let lines = if all { &COMMANDS } else { &COMMANDS[..QUICK] };
    let costs = Vec::from_iter(lines.iter().map(|line| {
        let arguments = [
            "-c",
            &format!("exec \"$0\" {line}"),
            env!("CARGO_BIN_EXE_alkstore"),
        ];
        measure(
            line,
            Command::new("sh")
                .args(arguments)
                .envs(urls.clone())
                .current_dir(&folder),
        )
    }));
    for emptied in [target, copy] {
        assert_eq!(emptied.run(&["jobs", "work", "--dead"]), "no jobs\n");
    }
    Ok(costs)
}

/// Measures the calls whose rows the caller holds, with small payloads.
async fn calls(target: Target, rows: usize) -> Result<Vec<Cost>> {
    let store = target.open().await;
    let (queue, stream) = (
        store.queue("work", QueueOpts::default())?,
        store.stream("events")?,
    );
    let (mut costs, mut begun) = (Vec::new(), Instant::now());
    let mut done = |operation, count: usize| {
        assert_eq!(count, rows, "{operation}");
        costs.push(Cost {
            operation,
            time: begun.elapsed(),
            mib: None,
        });
        begun = Instant::now();
    };
    let (limit, opts) = (i64::try_from(rows).expect("a number"), EnqueueOpts::default);
    let count = |count: u64| usize::try_from(count).expect("a number");
    let (jobs, events) = (queue.clone().typed(), stream.clone().typed());
    let ids = jobs.each(&vec![1; rows]).send().await?;
    done("enqueue_batch", ids.len());
    let claims = queue.claim_batch("w", limit).await?;
    done("claim_batch", claims.len());
    done("ack_batch", queue.ack_batch(&claims).await?);
    done(
        "publish_batch",
        events.each(&vec![1; rows]).send().await?.len(),
    );
    done("read_since", stream.read_since(0, limit).await?.len());
    done("trim_to", count(stream.trim_to(limit).await?));
    let keys = Vec::from_iter(0..rows);
    let unique = jobs
        .each(&keys)
        .unique_by(usize::to_string, OnConflict::Keep);
    let expired = opts().expires(Duration::ZERO);
    let enqueued = unique.__exact(expired).send().await?;
    done("enqueue_unique_batch", enqueued.len());
    done("sweep_expired", count(queue.sweep_expired().await?.expired));
    let dead = store.stats().await?.queues[0].dead;
    done(
        "stats",
        if dead.is_more {
            rows
        } else {
            count(dead.at_least)
        },
    );
    store.close().await;
    Ok(costs)
}

async fn compare(new: fn() -> Target) -> Result<()> {
    let sizes = alkstore_contract_tests::dials::size_unless_small(1000_usize);
    let rows = sizes.unwrap_or(10);
    let bytes = 5_000_000 / rows.max(1);
    let costs = async |rows| -> Result<_> {
        let mut costs = commands(new, rows, bytes, sizes.is_some()).await?;
        costs.extend(calls(new(), rows).await?);
        Ok(costs)
    };
    for (small, large) in std::iter::zip(costs(rows).await?, costs(10 * rows).await?) {
        let (operation, memory) = (small.operation, small.mib.zip(large.mib));
        let shown = memory.map_or(String::new(), |(small, large)| {
            format!(", {small} -> {large} MiB")
        });
        println!(
            "{operation}: {:.1?} -> {:.1?}{shown}",
            small.time, large.time
        );
        assert!(
            memory.is_none_or(|(small, large)| large < small.max(32) + 40),
            "{operation}"
        );
        let is_linear = large.time < 30 * small.time + Duration::from_secs(1);
        assert!(sizes.is_none() || is_linear, "{operation}");
    }
    Ok(())
}

#[tokio::test]
async fn memory_is_bounded_on_sqlite() -> Result<()> {
    compare(Target::sqlite).await
}

#[tokio::test]
async fn memory_is_bounded_on_postgres() -> Result<()> {
    compare(Target::postgres).await
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn pages_of_one_byte_have_each_job_once(#[case] target: Target) -> Result<()> {
    let target = target.seed();
    let store = target.open().await;
    let queue = store.queue("mail", QueueOpts::default())?;
    let (opts, hour) = (EnqueueOpts::default, Duration::from_secs(3600));
    for opts in [opts(), opts().delay(hour), opts().expires(hour)] {
        queue
            .clone()
            .typed()
            .each(&[1, 2])
            .__exact(opts)
            .send()
            .await?;
    }
    for state in [JobState::Pending, JobState::Processing, JobState::Dead] {
        let mut after = None;
        for job in queue.jobs(state, None, 100).await?.jobs {
            let page = queue.jobs_within(state, after, 100, 1).await?;
            assert_eq!(page.jobs, [job]);
            after = page.next;
        }
        assert_eq!(queue.jobs_within(state, after, 100, 1).await?.next, None);
    }
    store.close().await;
    Ok(())
}

#[test]
fn an_endless_line_is_refused_under_a_memory_cap() {
    let script = "ulimit -d 900000; exec \"$0\" import --url \"$1\" < /dev/zero";
    let arguments = [
        "-c",
        script,
        env!("CARGO_BIN_EXE_alkstore"),
        &Target::sqlite().url(),
    ];
    let output = Command::new("sh")
        .args(arguments)
        .output()
        .expect("the command starts");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("limit of 545259520 bytes"), "{output:?}");
}
