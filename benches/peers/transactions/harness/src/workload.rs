//! The measured workloads.

use std::str::FromStr;

use crate::GROUPS;

/// A measured workload. Its name on the command line is that of its variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Workload {
    /// A job outside a transaction.
    Send,
    /// A row and a job in one transaction.
    Enqueue,
    /// A row and a job in a transaction that the application began.
    Join,
    /// A row and an event.
    Event,
    /// A job that is completed in the transaction of its handler's row.
    QueueTx,
    /// [`Self::QueueTx`] with up to 10 jobs in a commit.
    QueueTxShared,
    /// [`Self::QueueTx`] in ordered groups, whose jobs are sent round-robin.
    QueueTxInterleaved,
    /// [`Self::QueueTx`] with 100 jobs in a commit, and one statement for all rows.
    QueueTxSet,
    /// An event whose offset is saved in the transaction of its handler's row.
    Consumer,
    /// [`Self::Consumer`] with 50 events in a commit.
    ConsumerBatch,
    /// [`Self::Consumer`] with 500 events in a commit, and one statement for all rows.
    ConsumerSet,
    /// An event whose handler does nothing. Each task is a consumer of the same stream.
    ConsumerEmpty,
    /// A job that is claimed and then acked, without a worker.
    ClaimAck,
    /// One of a workflow's [`STEPS`](crate::STEPS) steps, which do nothing.
    Workflow,
    /// A read of a job while nothing writes.
    Read,
    /// A job whose handler does nothing.
    Worker,
    /// [`Self::Worker`] under a concurrency limit that it never reaches.
    WorkerLimit,
    /// [`Self::Worker`] in ordered groups, whose jobs are sent round-robin.
    WorkerInterleaved,
    /// Time from the commit of [`Self::Enqueue`] until an idle worker starts the job.
    Start,
    /// [`Self::Start`] with the transaction of [`Self::Join`].
    StartJoin,
    /// [`Self::Start`] from the call of [`Self::Send`].
    StartSend,
}

/// A group of workloads that are measured and verified in the same way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Writes of the application.
    Writes,
    /// A backlog of jobs that write nothing.
    Jobs,
    /// A backlog of jobs that write a row each.
    TxJobs,
    /// A backlog of events.
    Events,
    /// Reads of jobs that stay in the queue.
    Reads,
    /// Single jobs for an idle worker.
    Latency,
}

impl Workload {
    /// Returns the group of this workload.
    #[must_use]
    pub fn kind(self) -> Kind {
        match self {
            Self::Send | Self::Enqueue | Self::Join | Self::Event => Kind::Writes,
            Self::Worker
            | Self::WorkerLimit
            | Self::WorkerInterleaved
            | Self::ClaimAck
            | Self::Workflow => Kind::Jobs,
            Self::QueueTx | Self::QueueTxShared | Self::QueueTxInterleaved | Self::QueueTxSet => {
                Kind::TxJobs
            }
            Self::Consumer | Self::ConsumerBatch | Self::ConsumerSet | Self::ConsumerEmpty => {
                Kind::Events
            }
            Self::Read => Kind::Reads,
            Self::Start | Self::StartJoin | Self::StartSend => Kind::Latency,
        }
    }

    /// Returns `true` if each operation inserts a row into the application's table.
    #[must_use]
    pub fn inserts_rows(self) -> bool {
        !matches!(self.kind(), Kind::Jobs | Kind::Reads)
            && !matches!(self, Self::Send | Self::StartSend | Self::ConsumerEmpty)
    }

    /// Returns `true` if the backlog consists of [`GROUPS`] groups of [`GROUP_SIZE`](crate::GROUP_SIZE) jobs.
    #[must_use]
    pub fn has_groups(self) -> bool {
        self.group_of(0).is_some()
    }

    /// Returns the group of the job at this position in the backlog.
    #[must_use]
    pub fn group_of(self, position: usize) -> Option<usize> {
        match self {
            Self::QueueTxInterleaved | Self::WorkerInterleaved => Some(position % GROUPS),
            _ => None,
        }
    }

    /// Returns the error of a library that cannot run this workload.
    pub fn unsupported<T>(self) -> crate::Result<T> {
        Err(format!("the workload {self:?} is not supported").into())
    }
}

impl FromStr for Workload {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        Ok(match name {
            "Send" => Self::Send,
            "Enqueue" => Self::Enqueue,
            "Join" => Self::Join,
            "Event" => Self::Event,
            "QueueTx" => Self::QueueTx,
            "QueueTxShared" => Self::QueueTxShared,
            "QueueTxInterleaved" => Self::QueueTxInterleaved,
            "QueueTxSet" => Self::QueueTxSet,
            "Consumer" => Self::Consumer,
            "ConsumerBatch" => Self::ConsumerBatch,
            "ConsumerSet" => Self::ConsumerSet,
            "ConsumerEmpty" => Self::ConsumerEmpty,
            "ClaimAck" => Self::ClaimAck,
            "Workflow" => Self::Workflow,
            "Read" => Self::Read,
            "Worker" => Self::Worker,
            "WorkerLimit" => Self::WorkerLimit,
            "WorkerInterleaved" => Self::WorkerInterleaved,
            "Start" => Self::Start,
            "StartJoin" => Self::StartJoin,
            "StartSend" => Self::StartSend,
            _ => return Err(format!("unknown workload {name}")),
        })
    }
}
