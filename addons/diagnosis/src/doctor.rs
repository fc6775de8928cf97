//! The checks behind `doctor`, which look for problems and suggest a fix for each.

mod command;
mod fan_ins;
mod outages;
mod queues;
mod sagas;
mod streams;
mod workflows;

use alkstore::engine::{BloatedIndex, Operate as _};
use alkstore::{BoxedStore, Job, Stats};
use serde::Serialize;

pub use self::command::Command;
pub use self::streams::OLD_EVENT_S;
use crate::output::{duration, store_now, truncate};
use crate::privacy::Privacy;
use crate::{Result, label};

/// A schedule is reported once it is overdue by more than this many seconds.
const OVERDUE_SCHEDULE_S: i64 = 60;
/// History and keys are reported this long after their retention. A queue that is only used or
/// swept monthly stays below it.
const UNSWEPT_DAYS: i64 = 35;

/// A detected problem and its suggested fix.
#[derive(Debug, Default, Serialize)]
pub struct Finding {
    pub subject: String,
    pub finding: String,
    /// Quotes complete commands in backticks. The CLI replaces `QUEUE` in them with `queue`, `ID` with the first of
    /// `jobs`, and `FAN_IN` with `fan_in`.
    #[serde(skip)]
    pub advice: &'static str,
    /// The label of the queue that the advice is about.
    #[serde(skip)]
    pub queue: Option<String>,
    #[serde(skip)]
    pub fan_in: Option<i64>,
    /// The command that carries out or previews the advice, or else explains the first job.
    #[serde(skip)]
    pub command: Option<Command>,
    /// A statement that carries out the advice.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sql: Option<String>,
    /// Whether a healthy service could cause this too. Hints don't affect the exit status or metrics.
    pub is_hint: bool,
    /// Whether work is held up now, or an effect is waiting to be undone.
    pub is_urgent: bool,
    /// Up to `MAX_NAMED` of the jobs concerned.
    pub jobs: Vec<NamedJob>,
    /// Replaces `advice` in the dashboard. Present if that names a CLI command that the dashboard has a page for.
    #[serde(skip)]
    pub remedy: Option<Remedy>,
    /// Whether it only reports that jobs have died, with nothing left to undo.
    #[serde(skip)]
    pub is_about_deaths: bool,
}

/// Advice for the dashboard's users.
#[derive(Debug, Clone)]
pub struct Remedy {
    /// Names no CLI command.
    pub advice: &'static str,
    /// The text and relative URL of a link to the page that has the buttons.
    pub link: Option<(&'static str, String)>,
}

impl Remedy {
    /// Links to a queue's jobs in one state.
    fn jobs(advice: &'static str, label: &str, state: &str) -> Self {
        let name = String::from_iter(form_urlencoded::byte_serialize(label.as_bytes()));
        let url = format!("queue?name={name}&state={state}");
        Self {
            advice,
            link: Some(("Show the jobs", url)),
        }
    }

    fn restart(advice: &'static str, label: &str) -> Self {
        let name = String::from_iter(form_urlencoded::byte_serialize(label.as_bytes()));
        Self {
            advice,
            link: Some((
                "Preview the restart",
                format!("repair?queue={name}&action=restart"),
            )),
        }
    }

    fn event(advice: &'static str, stream: &str, offset: i64) -> Self {
        let name = String::from_iter(form_urlencoded::byte_serialize(stream.as_bytes()));
        Self {
            advice,
            link: Some((
                "Show the events",
                format!("stream?name={name}&from={offset}"),
            )),
        }
    }

    fn job(advice: &'static str, id: i64) -> Self {
        Self {
            advice,
            link: Some(("Show the job", format!("job?id={id}&seen"))),
        }
    }
}

/// The most jobs that one finding names.
const MAX_NAMED: usize = 3;

#[derive(Debug, Serialize)]
pub struct NamedJob {
    pub id: i64,
    key: Option<String>,
}

impl NamedJob {
    fn new(job: &Job, privacy: Privacy) -> Self {
        Self {
            id: job.id,
            key: job.unique_key.clone().filter(|_| !privacy.hides()),
        }
    }

    fn without_key(id: i64) -> Self {
        Self { id, key: None }
    }

    pub fn name(&self) -> String {
        match &self.key {
            Some(key) => format!("{} ({})", self.id, truncate(key, 40)),
            None => self.id.to_string(),
        }
    }
}

/// Counts the findings that aren't hints.
pub fn count_problems(findings: &[Finding]) -> usize {
    findings.iter().filter(|one| !one.is_hint).count()
}

/// Runs all checks, and returns the most urgent findings first. Each backlogged queue with a concurrency or rate limit
/// can add half a second.
pub async fn examine(store: &BoxedStore, privacy: Privacy) -> Result<Vec<Finding>> {
    examine_expecting(store, privacy, &[]).await
}

/// Like [`examine`], but dead jobs are only hints in the queues with these labels.
pub async fn examine_expecting(
    store: &BoxedStore,
    privacy: Privacy,
    expect_deaths: &[String],
) -> Result<Vec<Finding>> {
    store.ping().await?;
    let stats = store.full_stats().await?;
    let now = store_now(store).await?;
    let mut findings = queues::examine(store, &stats.queues, now, privacy, expect_deaths).await?;
    findings.extend(fan_ins::examine(store, &stats.queues, now).await?);
    findings.extend(streams::check_stranded(&stats));
    for stream in &stats.streams {
        findings.extend(streams::examine(store, stream, privacy).await?);
    }
    let active = stats.schedules.iter().filter(|one| !one.is_paused);
    for schedule in active.filter(|one| one.next_at < now.saturating_sub(OVERDUE_SCHEDULE_S)) {
        let late_s = now.saturating_sub(schedule.next_at);
        findings.push(Finding {
            subject: format!("schedule {}", schedule.name),
            finding: format!("{} late", duration(late_s)),
            advice: "run a worker for its queue, or delete the schedule if it is unused",
            command: Some(Command::new("schedules", &[])),
            is_urgent: true,
            ..Finding::default()
        });
    }
    findings.extend(check_unswept(store).await?);
    findings.extend(check_database(&stats));
    findings.extend(check_vacuums(store).await?);
    findings.extend(workflows::examine(store, &stats.queues, now, privacy).await?);
    let bloated = store.engine().list_bloated_indexes().await?;
    findings.extend(bloated.into_iter().map(bloat_hint));
    // Where the repair depends on the job or needs a value, `why` works it out.
    for finding in findings.iter_mut().filter(|one| one.command.is_none()) {
        let first = finding.jobs.first();
        finding.command = first.map(|job| Command::new("why", &[&job.id.to_string()]));
    }
    findings.sort_by_key(|one| (one.is_hint, !one.is_urgent));
    Ok(findings)
}

async fn check_unswept(store: &BoxedStore) -> Result<Vec<Finding>> {
    let mut queues = store
        .engine()
        .list_unswept_queues(UNSWEPT_DAYS * 86_400)
        .await?;
    queues.sort_unstable();
    let names = queues.iter().map(|queue| label::from_stored(queue));
    Ok(Vec::from_iter(names.map(|name| Finding {
        subject: format!("queue {name}"),
        finding: format!("history or keys are overdue for deletion by {UNSWEPT_DAYS} days or more"),
        advice: "delete them with `alkstore sweep QUEUE`, and run a worker if the queue is still in use",
        remedy: Some(Remedy {
            advice: "delete them with the CLI's `sweep` command, and run a worker if the queue is still in use",
            link: None,
        }),
        queue: Some(name.clone()),
        command: Some(Command::new("sweep", &[&name])),
        ..Finding::default()
    })))
}

async fn check_vacuums(store: &BoxedStore) -> Result<Vec<Finding>> {
    let tables = store.engine().list_lagging_vacuums().await?;
    Ok(Vec::from_iter(tables.into_iter().map(|lag| Finding {
        subject: format!("table {}", lag.table),
        finding: format!(
            "{} dead rows, including TOAST, which vacuum isn't keeping up with",
            lag.dead_rows
        ),
        advice: lag.advice,
        sql: Some(lag.fix_sql),
        ..Finding::default()
    })))
}

/// Bloat is only a hint, because working off a large backlog also leaves indexes mostly empty.
fn bloat_hint(index: BloatedIndex) -> Finding {
    Finding {
        subject: format!("index {}", index.name),
        finding: format!("{} MiB, mostly bloat", index.bytes >> 20),
        advice: "end any long transaction, then rebuild the index",
        sql: Some(index.rebuild_sql),
        is_hint: true,
        ..Finding::default()
    }
}

/// Thresholds for `Stats::facts`, as `(name, lowest value to report, advice)`.
const THRESHOLDS: [(&str, i64, &str); 11] = [
    (
        "fsync_off",
        1,
        "a power failure can corrupt the database: set fsync = on",
    ),
    (
        "synchronous_commit_off",
        1,
        "a crash of the server can lose acknowledged jobs and repeat completed ones: set \
         synchronous_commit = on for the server, the database and this role",
    ),
    (
        "row_security_tables",
        1,
        "row-level security can hide jobs and events from this role: disable it on alkstore's tables",
    ),
    (
        "citus_unprotected_tables",
        1,
        "a crash can commit half of a transaction: migrate the store as the schema's owner",
    ),
    (
        "unreadable_system_views",
        1,
        "streams and queues with a limit can stall, and frozen processes keep their locks: \
         grant this role SELECT on pg_stat_activity and pg_locks",
    ),
    (
        "oldest_snapshot_s",
        600,
        "a long transaction is blocking vacuum: find it in pg_stat_activity and end it",
    ),
    (
        "oldest_snapshot_xids",
        1_000_000,
        "an old snapshot is blocking vacuum: check pg_stat_activity, pg_prepared_xacts and \
         pg_replication_slots",
    ),
    (
        "notify_queue_percent",
        50,
        "a LISTEN session has an open transaction: end that transaction",
    ),
    (
        "wal_bytes",
        512 << 20,
        "a long-running read is blocking checkpoints: end it",
    ),
    (
        "wal_pages_to_copy",
        100_000,
        "a long-running read is blocking checkpoints: end it",
    ),
    (
        "free_bytes",
        4 << 30,
        "run VACUUM to reclaim the disk space",
    ),
];

fn check_database(stats: &Stats) -> impl Iterator<Item = Finding> + '_ {
    THRESHOLDS.iter().filter_map(|(name, limit, advice)| {
        let value = stats.facts.get(name).filter(|value| *value >= limit)?;
        Some(Finding {
            subject: "database".to_owned(),
            finding: format!("{name} is {value}"),
            advice,
            ..Finding::default()
        })
    })
}
