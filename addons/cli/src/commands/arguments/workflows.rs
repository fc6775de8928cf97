//! Arguments for the commands that signal, stop, wake or restart workflows.

use alkstore::{BoxedEngine, Queue};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;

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
    /// Try the failed step again in every dead or retrying workflow, skipping any that need a review
    #[arg(long, group = "step", conflicts_with_all = ["id", "key", "dead_job"])]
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
    /// Confirm that you have checked the preview's warnings; with --failed, include jobs that a death handler has seen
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
