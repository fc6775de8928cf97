//! Arguments for the commands that show jobs.

use std::time::Duration;

use alkstore::{Job, JobCursor, JobState};
use alkstore_diagnosis::jobs::List;
use alkstore_diagnosis::outages::Cursor;
use clap::Args;

use super::durations::parse_delay;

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
    /// Only the jobs in this group; this may read the whole list
    #[arg(long, conflicts_with = "by_error")]
    pub(crate) group: Option<String>,
    /// Show the groups with the most errors and the largest backlogs, from a sample
    #[arg(long, conflicts_with_all = ["state", "suspended", "wait", "older_than", "group", "by_error", "limit", "after"])]
    pub(crate) by_group: bool,
    /// Maximum number of jobs
    #[arg(long, default_value_t = 50)]
    pub(crate) limit: usize,
    /// Continue from the cursor printed with the previous page
    #[arg(long, value_name = "CURSOR", value_parser = check_cursor)]
    pub(crate) after: Option<String>,
}

impl Jobs {
    pub(crate) fn includes(&self, job: &Job) -> bool {
        self.group.is_none() || job.group == self.group
    }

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

/// Accepts either kind of cursor, because the other flags decide which list is read.
fn check_cursor(text: &str) -> alkstore::Result<String> {
    if text.parse::<Cursor>().is_err() {
        text.parse::<JobCursor>()?;
    }
    Ok(text.to_owned())
}
