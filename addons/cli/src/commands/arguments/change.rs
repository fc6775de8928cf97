//! Arguments that select the jobs to cancel, requeue or purge.

use std::time::Duration;

use alkstore::JobState;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;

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

/// Arguments for `requeue`.
#[derive(Debug, Args)]
pub(crate) struct Requeue {
    #[command(flatten)]
    pub(crate) selection: Selection,
    /// Give the jobs enough attempts to keep retrying for this long, such as `6h` or `1d`
    #[arg(long, value_name = "TIME", value_parser = super::parse_duration)]
    pub(crate) retry_for: Option<Duration>,
    /// Include workflows' children, jobs whose unique key was used again, and jobs that a death handler has seen
    #[arg(long)]
    pub(crate) accept_risks: bool,
}

/// Arguments for `purge`.
#[derive(Debug, Args)]
pub(crate) struct Purge {
    #[command(flatten)]
    pub(crate) selection: Selection,
    /// Select the jobs in this group
    #[arg(long, group = "which", conflicts_with = "ids", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) group: Option<String>,
    /// Apply the ids or filters to done and cancelled jobs instead of dead ones; their keys stay reserved
    #[arg(long)]
    pub(crate) history: bool,
    /// Delete no jobs, but free this unique key of a finished job
    #[arg(long, value_name = "KEY", group = "which", value_parser = NonEmptyStringValueParser::new())]
    #[arg(conflicts_with_all = ["ids", "all", "error", "limit", "group", "history"])]
    pub(crate) free_key: Option<String>,
}

/// The jobs that `requeue` or `purge` applies to.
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
