//! Command-line arguments. clap turns the doc comments here into the `--help` text.

use std::net::SocketAddr;
use std::time::Duration;

use alkstore::{BoxedEngine, JobCursor, JobState, Queue};
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Parser, Subcommand};
use jiff::{Span, SpanRelativeTo};

use crate::Result;
use crate::jobs::List;
use crate::outages::Cursor;

/// Inspect and manage the queues, streams, locks and schedules in an alkstore database.
///
/// Exit status: 0 on success, 1 on error, 2 for invalid arguments, 3 if `doctor` found a problem, 4
/// if the job, schedule or consumer was not found.
#[derive(Debug, Parser)]
#[command(name = "alkstore", version)]
pub(crate) struct Arguments {
    #[command(flatten)]
    pub(crate) database: Database,
    /// Print JSON instead of tables
    #[arg(long, global = true)]
    pub(crate) json: bool,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// Connection options.
#[derive(Debug, Args)]
pub(crate) struct Database {
    /// URL or path of the database, such as `postgres://app@db/app` or `app.db`
    #[arg(long, global = true, env = "ALKSTORE_URL", hide_env_values = true)]
    url: Option<String>,
    /// Postgres schema that contains alkstore's tables
    #[arg(long, global = true, env = "ALKSTORE_SCHEMA")]
    pub(crate) schema: Option<String>,
}

impl Database {
    pub(crate) fn url(&self) -> Result<&str> {
        let missing = "no database specified: pass --url or set ALKSTORE_URL";
        self.url.as_deref().ok_or_else(|| missing.into())
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show statistics for queues, streams, schedules and the database
    Stats {
        /// Refresh every two seconds
        #[arg(long)]
        watch: bool,
    },
    /// List queues and their job counts
    Queues,
    /// List the jobs in a queue
    Jobs(Jobs),
    /// Show a job's details, payload, progress, output, errors and workflow timeline
    Job(JobAddress),
    /// Explain why a job isn't running, and what would help
    Why {
        /// Id or exact unique key of the job
        job: String,
        /// Search only this queue or `outbox:NAME`
        #[arg(long)]
        queue: Option<String>,
    },
    /// Enqueue one job, or an atomic batch from stdin
    Enqueue(Enqueue),
    /// Publish one event, or an atomic batch from stdin
    Publish(Publish),
    /// Send a signal to an unfinished workflow job
    Signal(NewSignal),
    /// Ask a workflow to clean up and stop
    RequestCancel(RequestCancel),
    /// End a job's delay or backoff, or a workflow's sleep, early; or the backoff of all retrying jobs
    RunNow(RunNow),
    /// Requeue a dead workflow so that it repeats a step and all later ones; or all that died of a failed step
    Restart(Restart),
    /// Retry dead jobs by enqueuing them again
    Requeue(Selection),
    /// Delete dead jobs, which runs any compensations that they owe
    Purge(Selection),
    /// Cancel and delete unfinished jobs; workflows run their compensations, but no clean-up code
    Cancel(Cancel),
    /// Pause a queue, so that workers stop claiming its jobs
    Pause {
        /// Name of the queue, or `outbox:NAME`
        queue: String,
    },
    /// Resume a paused queue
    Resume {
        /// Name of the queue, or `outbox:NAME`
        queue: String,
    },
    /// Show or update a queue's policy; settings you omit are unchanged
    Policy(super::policy::Rules),
    /// Show a stream's latest events
    Tail(Tail),
    /// List stream consumers with their offset and lag
    Consumers {
        /// Only list this stream's consumers
        stream: Option<String>,
    },
    /// Move a consumer back to an earlier offset to replay events
    Rewind(Rewind),
    /// List the queues that notify a handler when a job dies
    Deaths {
        /// Stop creating dead job notices for this queue or `outbox:NAME`
        #[arg(long, value_name = "QUEUE")]
        delete: Option<String>,
    },
    /// List fan-ins (job batches with a follow-up job) and their progress, or cancel one
    FanIns {
        /// Start listing after this fan-in id
        #[arg(
            long,
            value_name = "ID",
            default_value_t = 0,
            conflicts_with = "cancel"
        )]
        after: i64,
        /// Cancel this fan-in's follow-up job and unfinished members
        #[arg(long, value_name = "ID")]
        cancel: Option<i64>,
        /// Apply the cancellation instead of previewing it
        #[arg(long, requires = "cancel")]
        yes: bool,
    },
    /// List schedules
    Schedules,
    /// Show when a schedule fires next, or pause, resume or trigger it
    Schedule {
        /// Name of the schedule
        name: String,
        /// Action to take; omit to show the schedule
        action: Option<ScheduleAction>,
    },
    /// List locks that are held, or that expired without being released
    Locks,
    /// Create or upgrade alkstore's tables
    Migrate(Migrate),
    /// Check the database for problems and suggest fixes
    Doctor,
    /// Serve the web dashboard
    Serve(Serve),
    /// Copy a database to an empty one, which may use a different engine
    Copy(Copy),
    /// Write all alkstore data to stdout as JSON Lines
    Export,
    /// Read an export from stdin into an empty database
    Import(Import),
}

/// Arguments for `enqueue`.
#[derive(Debug, Args)]
#[command(allow_negative_numbers = true)]
pub(crate) struct Enqueue {
    /// Name of the queue, or `outbox:NAME`
    pub(crate) queue: String,
    /// JSON payload; omit or use `-` to read payloads from stdin, each starting on a new line
    #[arg(value_name = "JSON")]
    pub(crate) payload: Option<String>,
    /// Delay before the jobs can run, such as `90s` or `5m`; a bare number means seconds
    #[arg(long, value_name = "TIME", value_parser = parse_delay)]
    pub(crate) delay: Option<Duration>,
    /// Priority; higher is claimed first
    #[arg(long, default_value_t = 0)]
    pub(crate) priority: i64,
    /// Maximum number of attempts
    #[arg(long, value_name = "N")]
    pub(crate) max_attempts: Option<i64>,
    /// Group to put the jobs in, such as a tenant id
    #[arg(long)]
    pub(crate) group: Option<String>,
}

/// Arguments for `publish`.
#[derive(Debug, Args)]
#[command(allow_negative_numbers = true)]
pub(crate) struct Publish {
    /// Name of the stream
    pub(crate) stream: String,
    /// JSON payload; omit or use `-` to read payloads from stdin, each starting on a new line
    #[arg(value_name = "JSON")]
    pub(crate) payload: Option<String>,
    /// Key to set on each event
    #[arg(long)]
    pub(crate) key: Option<String>,
}

/// Arguments for `signal`.
#[derive(Debug, Args)]
#[command(allow_negative_numbers = true)]
pub(crate) struct NewSignal {
    /// Name of the queue, or `outbox:NAME`
    pub(crate) queue: String,
    /// Name of the signal
    pub(crate) name: String,
    /// JSON value to send with the signal
    #[arg(value_name = "JSON", default_value = "null")]
    pub(crate) value: String,
    #[command(flatten)]
    pub(crate) workflow: WorkflowAddress,
}

/// Arguments for `request-cancel`.
#[derive(Debug, Args)]
pub(crate) struct RequestCancel {
    /// Name of the queue, or `outbox:NAME`
    pub(crate) queue: String,
    #[command(flatten)]
    pub(crate) workflow: WorkflowAddress,
    /// Make the request instead of previewing the workflow
    #[arg(long)]
    pub(crate) yes: bool,
}

/// Arguments for `run-now`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("which").required(true))]
pub(crate) struct RunNow {
    /// Name of the queue, or `outbox:NAME`
    pub(crate) queue: String,
    /// Job id or workflow id
    #[arg(value_name = "ID", group = "which")]
    job: Option<i64>,
    /// The same id as a flag, as in `signal` and `restart`
    #[arg(long, group = "which")]
    id: Option<i64>,
    /// Unique key of the job
    #[arg(long, group = "which")]
    key: Option<String>,
    /// Select all jobs that are backing off after a failure, but no delays, sleeps or polls
    #[arg(long, group = "which")]
    pub(crate) retrying: bool,
    /// With --retrying: select only the jobs whose error contains this text
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    #[arg(conflicts_with_all = ["job", "id", "key"])]
    pub(crate) error: Option<String>,
    /// With --retrying: apply the change instead of previewing the affected jobs
    #[arg(long, conflicts_with_all = ["job", "id", "key"])]
    pub(crate) yes: bool,
}

impl RunNow {
    pub(crate) fn address(&self) -> WorkflowAddress {
        WorkflowAddress {
            id: self.job.or(self.id),
            key: self.key.clone(),
        }
    }
}

/// Arguments for `restart`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("step").required(true))]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(crate) struct Restart {
    /// Name of the queue, or `outbox:NAME`
    pub(crate) queue: String,
    /// Job id or workflow id (shown as `run` by `alkstore job`)
    #[arg(long, required_unless_present_any = ["key", "failed"], conflicts_with = "key")]
    id: Option<i64>,
    /// Unique key of the job
    #[arg(long)]
    key: Option<String>,
    /// Restart every workflow that died of a failed step from that step, skipping any that need a review
    #[arg(long, group = "step", conflicts_with_all = ["id", "key", "dead_job", "accept_risks"])]
    #[arg(conflicts_with_all = ["discard_signals", "discard_unconsumed_signals"])]
    pub(crate) failed: bool,
    /// With --failed: select only the workflows whose last error contains this text
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    #[arg(conflicts_with_all = ["from", "from_number"])]
    pub(crate) error: Option<String>,
    /// Name of the first step to repeat
    #[arg(long, value_name = "STEP", group = "step")]
    pub(crate) from: Option<String>,
    /// Number of the first step to repeat, as shown by `alkstore job`
    #[arg(long, value_name = "N", group = "step")]
    pub(crate) from_number: Option<i64>,
    /// Drop the signals that these steps consumed, instead of delivering them again
    #[arg(long)]
    pub(crate) discard_signals: bool,
    /// Drop the signals that no wait has consumed yet, such as duplicates of a wrong one
    #[arg(long)]
    pub(crate) discard_unconsumed_signals: bool,
    /// Confirm that you have checked the preview's warnings
    #[arg(long)]
    pub(crate) accept_risks: bool,
    /// Refuse unless the dead job still has this id, which the preview prints
    #[arg(long, value_name = "ID")]
    pub(crate) dead_job: Option<i64>,
    /// Restart the workflow instead of previewing what will repeat
    #[arg(long)]
    pub(crate) yes: bool,
}

impl Restart {
    pub(crate) fn address(&self) -> WorkflowAddress {
        WorkflowAddress {
            id: self.id,
            key: self.key.clone(),
        }
    }
}

/// Arguments for `cancel`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("which").required(true).multiple(true))]
pub(crate) struct Cancel {
    /// Name of the queue, or `outbox:NAME`
    pub(crate) queue: String,
    /// Ids of the jobs, or their original ids if they were requeued
    #[arg(group = "which", conflicts_with_all = ["all", "state", "group", "error", "limit"])]
    pub(crate) ids: Vec<i64>,
    /// Select all unfinished jobs in the queue
    #[arg(long, group = "which")]
    all: bool,
    /// Select jobs in this state
    #[arg(long, group = "which")]
    pub(crate) state: Option<LiveState>,
    /// Select jobs in this group
    #[arg(long, group = "which")]
    pub(crate) group: Option<String>,
    /// Select jobs whose last error contains this text
    // An unset shell variable must not select every job.
    #[arg(long, group = "which", value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) error: Option<String>,
    /// Maximum number of jobs
    #[arg(long)]
    pub(crate) limit: Option<u64>,
    /// Apply the change instead of previewing the affected jobs
    #[arg(long)]
    pub(crate) yes: bool,
}

/// Selects one of a queue's workflows.
#[derive(Debug, Args)]
pub(crate) struct WorkflowAddress {
    /// Job id or workflow id (shown as `run` by `alkstore job`)
    #[arg(long, required_unless_present = "key", conflicts_with = "key")]
    pub(crate) id: Option<i64>,
    /// Unique key of the job
    #[arg(long)]
    pub(crate) key: Option<String>,
}

impl WorkflowAddress {
    pub(crate) fn in_queue(&self, queue: &Queue<BoxedEngine>) -> alkstore::Workflow<BoxedEngine> {
        match &self.key {
            Some(key) => queue.workflow_by_key(key),
            None => queue.workflow(self.id.unwrap_or(0)),
        }
    }
}

/// Arguments for `job`.
#[derive(Debug, Args)]
pub(crate) struct JobAddress {
    /// Id of the job, or the original id of a requeued job
    #[arg(required_unless_present = "key", conflicts_with = "key")]
    pub(crate) id: Option<i64>,
    /// Show the live job with this unique key, or else the latest dead one
    #[arg(long, requires = "queue")]
    pub(crate) key: Option<String>,
    /// Search only this queue or `outbox:NAME`; required with --key
    #[arg(long)]
    pub(crate) queue: Option<String>,
}

/// Arguments for `import`.
#[derive(Debug, Args)]
pub(crate) struct Import {
    /// Name for this import; reuse it to resume after an interruption
    #[arg(long, default_value = "export")]
    pub(crate) name: String,
    /// Maximum length of a line; 520 MiB by default
    #[arg(long, value_name = "BYTES")]
    pub(crate) max_line_bytes: Option<usize>,
}

/// Arguments for `jobs`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("failures").args(["dead", "retrying"]))]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(crate) struct Jobs {
    /// Name of the queue, or `outbox:NAME`
    pub(crate) queue: String,
    /// List dead jobs instead of pending ones
    #[arg(long, group = "state")]
    dead: bool,
    /// List only the jobs that are backing off after a failed attempt or step
    #[arg(long, group = "state")]
    pub(crate) retrying: bool,
    /// With --dead or --retrying: count the jobs by their error
    #[arg(long, requires = "failures", conflicts_with_all = ["limit", "after"])]
    pub(crate) by_error: bool,
    /// List claimed jobs instead of pending ones
    #[arg(long, group = "state")]
    processing: bool,
    /// List jobs waiting for their group or for fan-in members instead of pending ones
    #[arg(long, group = "state")]
    waiting: bool,
    /// List completed jobs retained by the queue's policy instead of pending ones
    #[arg(long, group = "state")]
    done: bool,
    /// List cancelled jobs retained by the queue's policy instead of pending ones
    #[arg(long, group = "state")]
    cancelled: bool,
    /// List suspended workflows, longest wait first
    #[arg(long, conflicts_with = "state")]
    suspended: bool,
    /// List the workflows suspended at the signal, sleep, join or retried step with this name
    #[arg(long, value_name = "NAME", conflicts_with = "state")]
    wait: Option<String>,
    /// List the workflows that have been suspended for at least this long, such as `10m`
    #[arg(long, value_name = "TIME", value_parser = parse_delay, conflicts_with = "state")]
    older_than: Option<Duration>,
    /// Maximum number of jobs
    #[arg(long, default_value_t = 50)]
    pub(crate) limit: usize,
    /// Continue from the cursor printed with the previous page
    #[arg(long, value_name = "CURSOR", value_parser = check_cursor)]
    pub(crate) after: Option<String>,
}

impl Jobs {
    pub(crate) fn list(&self) -> List<'_> {
        if self.suspended || self.wait.is_some() || self.older_than.is_some() {
            List::suspended(self.wait.as_deref(), self.older_than)
        } else {
            List::State(self.state())
        }
    }

    pub(crate) fn state(&self) -> JobState {
        match self {
            Self { dead: true, .. } => JobState::Dead,
            Self {
                processing: true, ..
            } => JobState::Processing,
            Self { waiting: true, .. } => JobState::Waiting,
            Self { done: true, .. } => JobState::Done,
            Self {
                cancelled: true, ..
            } => JobState::Cancelled,
            _ => JobState::Pending,
        }
    }
}

/// The dead jobs that `requeue` or `purge` applies to.
#[derive(Debug, Clone, Args)]
#[command(group = clap::ArgGroup::new("which").required(true).multiple(true))]
pub(crate) struct Selection {
    /// Name of the queue, or `outbox:NAME`
    pub(crate) queue: String,
    /// Ids of the jobs
    #[arg(group = "which", conflicts_with_all = ["all", "error"])]
    pub(crate) ids: Vec<i64>,
    /// Select all dead jobs in the queue
    #[arg(long, group = "which")]
    pub(crate) all: bool,
    /// Select dead jobs whose last error contains this text
    // An unset shell variable must not select every job.
    #[arg(long, group = "which", value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) error: Option<String>,
    /// Maximum number of jobs
    #[arg(long, default_value_t = u64::MAX, hide_default_value = true)]
    pub(crate) limit: u64,
    /// Apply the change instead of previewing the affected jobs
    #[arg(long)]
    pub(crate) yes: bool,
}

/// Arguments for `tail`.
#[derive(Debug, Args)]
pub(crate) struct Tail {
    /// Name of the stream
    pub(crate) stream: String,
    /// Number of recent events to show
    #[arg(short = 'n', long, default_value_t = 10)]
    pub(crate) last: u32,
    /// Show all events after this offset
    #[arg(long, value_name = "OFFSET", conflicts_with = "last")]
    pub(crate) after: Option<i64>,
    /// Keep printing new events as they are published
    #[arg(short, long)]
    pub(crate) follow: bool,
}

/// Arguments for `rewind`.
#[derive(Debug, Args)]
#[command(allow_negative_numbers = true)]
pub(crate) struct Rewind {
    /// Name of the stream
    pub(crate) stream: String,
    /// Name of the consumer
    pub(crate) consumer: String,
    /// Replay the events after this offset; 0 replays all events
    #[arg(value_parser = clap::value_parser!(i64).range(0..))]
    pub(crate) offset: i64,
    /// Apply the rewind instead of previewing it
    #[arg(long)]
    pub(crate) yes: bool,
}

/// Arguments for `migrate`.
#[derive(Debug, Args)]
pub(crate) struct Migrate {
    /// Print the SQL for all migrations without connecting; the URL selects the engine
    #[arg(long, conflicts_with = "dry_run")]
    pub(crate) print: bool,
    /// With --print: print the current schema for a new database as one script
    #[arg(long, requires = "print")]
    pub(crate) current: bool,
    /// Only check whether the schema is up to date
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// How long to wait for other transactions, such as 5m. On Postgres, the schema changes must
    /// also finish within this time [default: 30s on Postgres, 5s on SQLite]
    #[arg(long, value_name = "TIME", value_parser = parse_delay, conflicts_with = "print")]
    pub(crate) timeout: Option<Duration>,
}

/// Arguments for `serve`.
#[derive(Debug, Args)]
pub(crate) struct Serve {
    /// Address to listen on
    #[arg(long, default_value = "127.0.0.1:8080")]
    pub(crate) listen: SocketAddr,
    /// Access token for the dashboard; required unless listening on a loopback address
    #[arg(long, env = "ALKSTORE_TOKEN", hide_env_values = true)]
    pub(crate) token: Option<String>,
    /// Let users change jobs, workflows, queues and schedules
    #[arg(long)]
    pub(crate) allow_changes: bool,
    /// Hide job payloads, outputs, progress, errors, keys, groups and headers, and disable search
    #[arg(long)]
    pub(crate) hide_data: bool,
}

/// Arguments for `copy`.
#[derive(Debug, Args)]
pub(crate) struct Copy {
    /// URL or path of the source database
    pub(crate) from: String,
    /// URL or path of the target database; a missing SQLite file is created
    pub(crate) to: String,
    /// Keep copying new events until you press Enter, then pause the source queues and finish
    #[arg(long)]
    pub(crate) follow: bool,
}

pub(crate) fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    text.parse::<Span>()
        .and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()))
        .and_then(Duration::try_from)
        .map_err(|_| "expected a duration in ms, s, m, h, d or w, such as 90s")
}

/// Accepts either kind of cursor, because the other flags decide which list is read.
fn check_cursor(text: &str) -> alkstore::Result<String> {
    if text.parse::<Cursor>().is_err() {
        text.parse::<JobCursor>()?;
    }
    Ok(text.to_owned())
}

fn parse_delay(text: &str) -> Result<Duration, &'static str> {
    match text.parse::<u32>() {
        Ok(seconds) => Ok(Duration::from_secs(seconds.into())),
        Err(_) => parse_duration(text),
    }
}

/// The state of a job that can be cancelled.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum LiveState {
    /// Waiting for its group or for fan-in members
    Waiting,
    /// Ready, delayed or suspended
    Pending,
    /// Claimed by a worker
    Processing,
}

impl From<LiveState> for JobState {
    fn from(state: LiveState) -> Self {
        match state {
            LiveState::Waiting => Self::Waiting,
            LiveState::Pending => Self::Pending,
            LiveState::Processing => Self::Processing,
        }
    }
}

/// Mirrors the dashboard's type, which can't derive clap's traits.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum ScheduleAction {
    /// Stop enqueuing jobs until resumed
    Pause,
    /// Resume a paused schedule
    Resume,
    /// Enqueue the job now, without changing the scheduled times
    Run,
}

impl From<ScheduleAction> for crate::schedules::Action {
    fn from(action: ScheduleAction) -> Self {
        match action {
            ScheduleAction::Pause => Self::Pause,
            ScheduleAction::Resume => Self::Resume,
            ScheduleAction::Run => Self::Run,
        }
    }
}
