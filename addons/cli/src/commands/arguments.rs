//! Command-line arguments. clap turns the doc comments here into the `--help` text.

mod change;
mod database;
mod durations;
mod jobs;
mod produce;
mod serve;
mod streams;
mod workflows;

use clap::{Args, Parser, Subcommand};

pub(crate) use self::change::{Cancel, Purge, Requeue, Selection};
pub(crate) use self::database::{Copy, Export, Import, Migrate};
pub(crate) use self::durations::parse_duration;
pub(crate) use self::jobs::{JobAddress, Jobs};
pub(crate) use self::produce::{Enqueue, Publish};
pub(crate) use self::serve::{Doctor, Serve};
pub(crate) use self::streams::{Rewind, Tail};
pub(crate) use self::workflows::{NewSignal, RequestCancel, Restart, RunNow};
use crate::Result;

/// Inspect and manage the queues, streams, locks and schedules in an alkstore database.
///
/// Exit status: 0 on success, 1 on error, 2 for invalid arguments, 3 if `doctor` found a problem, 4
/// if the job, key, schedule, consumer or lock was not found.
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
    /// Restores the URL that a printed command has abbreviated.
    pub(crate) fn completed(mut self) -> Result<Self> {
        self.url = self.url.map(super::shell::complete).transpose()?;
        Ok(self)
    }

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
        /// List every name, instead of at most 1,000 of each kind
        #[arg(long)]
        all: bool,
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
    /// Send a signal to a live or dead workflow
    Signal(NewSignal),
    /// Ask a workflow to clean up and stop
    RequestCancel(RequestCancel),
    /// End a job's delay or backoff, or a workflow's sleep, early; or the backoff of all retrying jobs
    RunNow(RunNow),
    /// Requeue a dead workflow so that it repeats a step and all later ones, or retry failed steps in bulk
    Restart(Restart),
    /// Retry dead jobs by enqueuing them again
    Requeue(Requeue),
    /// Delete dead jobs, which runs any compensations that they owe; or delete history or a reserved key
    Purge(Purge),
    /// Mark a queue's expired jobs as dead, and delete what is past its retention
    Sweep {
        /// Name of the queue, or `outbox:NAME`
        queue: String,
        /// Apply the sweep instead of describing it
        #[arg(long)]
        yes: bool,
    },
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
    /// List stream consumers with their offset and lag, or delete one
    Consumers {
        /// Only list this stream's consumers
        stream: Option<String>,
        /// Delete this consumer's saved offset
        #[arg(long, value_name = "CONSUMER", requires = "stream")]
        delete: Option<String>,
        /// Apply the deletion instead of previewing it
        #[arg(long, requires = "delete")]
        yes: bool,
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
    /// List schedules, or delete one
    Schedules {
        /// Delete this schedule
        #[arg(long, value_name = "NAME")]
        delete: Option<String>,
        /// Apply the deletion instead of previewing it
        #[arg(long, requires = "delete")]
        yes: bool,
    },
    /// Show when a schedule fires next, or pause, resume or trigger it
    Schedule {
        /// Name of the schedule
        name: String,
        /// Action to take; omit to show the schedule
        action: Option<ScheduleAction>,
    },
    /// List locks that are held or that expired without being released, or release one
    Locks {
        /// Release this lock, whose holder has crashed
        #[arg(long, value_name = "NAME")]
        release: Option<String>,
        /// Only release the acquisition with this fencing token, which the preview shows
        #[arg(long, value_name = "N", requires = "release")]
        token: Option<i64>,
        /// Release the lock instead of previewing it
        #[arg(long, requires = "token")]
        yes: bool,
    },
    /// Create or upgrade alkstore's tables
    Migrate(Migrate),
    /// Check the database for problems and suggest fixes
    Doctor(Doctor),
    /// Serve the web dashboard
    Serve(Serve),
    /// Copy a database to an empty one, which may use a different engine
    Copy(Copy),
    /// Write all alkstore data to a file or stdout as JSON Lines
    Export(Export),
    /// Read an export from a file or stdin into an empty database
    Import(Import),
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

impl From<ScheduleAction> for alkstore_diagnosis::schedules::Action {
    fn from(action: ScheduleAction) -> Self {
        match action {
            ScheduleAction::Pause => Self::Pause,
            ScheduleAction::Resume => Self::Resume,
            ScheduleAction::Run => Self::Run,
        }
    }
}
