//! The measured workloads.

use std::fmt;

use crate::Peer;

/// A measured workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Workload {
    /// Enqueues jobs, each in a commit of its own.
    Enqueue,
    /// Enqueues jobs, [`BATCH`](crate::BATCH) in a commit.
    EnqueueBatch,
    /// Commits an application row and a job in each transaction, on SQLite.
    EnqueueWithRow,
    /// Claims jobs one at a time and acks them one at a time.
    ClaimAck,
    /// Claims [`CLAIM_BATCH`](crate::CLAIM_BATCH) jobs at a time and acks them together.
    ClaimBatchAck,
    /// Publishes events, each in a commit of its own.
    Publish,
    /// Reads [`BATCH`](crate::BATCH) events from the middle of a stream.
    ReadSince,
    /// [`Workload::ClaimAck`] on a queue with many more ready jobs than are claimed.
    ClaimWithReadyBehind,
    /// [`Workload::ClaimAck`] on a queue in which many unclaimable jobs come before the ready ones.
    ClaimWithInFront(Unclaimable),
    /// Time from a commit until a listener in another process receives the wake.
    WakeOtherProcess,
    /// Processor time of a listener that receives no wakes.
    Idle,
    /// Runs jobs in the library's own worker, with a handler that does nothing.
    Worker,
    /// CPU time and latency of single jobs that arrive steadily at workers in other processes.
    Trickle,
    /// Processor time of a worker with several queues that are empty.
    WorkerIdle,
    /// Durations of enqueues that come half as often as the library can take them.
    EnqueueAtHalfLoad,
    /// Durations of claims with their acks that come half as often as the library can take them.
    ClaimAtHalfLoad,
}

/// The reason why a job that comes before the ready ones cannot be claimed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unclaimable {
    /// The job has a higher priority, but is delayed.
    Delayed,
    /// The job had a higher priority and is dead.
    Dead,
    /// The job had a higher priority and is claimed.
    Processing,
    /// The job has a higher priority and has expired, but no sweep has removed it.
    Expired,
}

impl Workload {
    /// All workloads.
    pub const ALL: &[Self] = &[
        Self::Enqueue,
        Self::EnqueueBatch,
        Self::EnqueueWithRow,
        Self::ClaimAck,
        Self::ClaimBatchAck,
        Self::Publish,
        Self::ReadSince,
        Self::ClaimWithReadyBehind,
        Self::ClaimWithInFront(Unclaimable::Delayed),
        Self::ClaimWithInFront(Unclaimable::Dead),
        Self::ClaimWithInFront(Unclaimable::Processing),
        Self::ClaimWithInFront(Unclaimable::Expired),
        Self::WakeOtherProcess,
        Self::Idle,
        Self::Worker,
        Self::Trickle,
        Self::WorkerIdle,
        Self::EnqueueAtHalfLoad,
        Self::ClaimAtHalfLoad,
    ];

    /// Name on the command line and in results.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Enqueue => "enqueue",
            Self::EnqueueBatch => "enqueue_batch",
            Self::EnqueueWithRow => "enqueue_with_row",
            Self::ClaimAck => "claim_ack",
            Self::ClaimBatchAck => "claim_batch_ack",
            Self::Publish => "publish",
            Self::ReadSince => "read_since",
            Self::ClaimWithReadyBehind => "claim_with_ready_behind",
            Self::ClaimWithInFront(Unclaimable::Delayed) => "claim_with_delayed_in_front",
            Self::ClaimWithInFront(Unclaimable::Dead) => "claim_with_dead_in_front",
            Self::ClaimWithInFront(Unclaimable::Processing) => "claim_with_processing_in_front",
            Self::ClaimWithInFront(Unclaimable::Expired) => "claim_with_expired_in_front",
            Self::WakeOtherProcess => "wake_other_process",
            Self::Idle => "idle",
            Self::Worker => "worker",
            Self::Trickle => "trickle",
            Self::WorkerIdle => "worker_idle",
            Self::EnqueueAtHalfLoad => "enqueue_at_half_load",
            Self::ClaimAtHalfLoad => "claim_at_half_load",
        }
    }

    /// Returns `true` if a peer supports the workload. Some workloads consist of the operations of
    /// others, and peers do not list them.
    #[must_use]
    pub(crate) fn is_supported_by<P: Peer>(self) -> bool {
        let lists = |workload| P::WORKLOADS.contains(&workload);
        match self {
            Self::EnqueueAtHalfLoad => lists(Self::Enqueue),
            Self::ClaimAtHalfLoad => lists(Self::ClaimAck) && !P::CLAIMS_ONLY_IN_WORKERS,
            listed => lists(listed),
        }
    }

    /// Returns `true` if the operation claims jobs.
    #[must_use]
    pub(crate) fn claims_jobs(self) -> bool {
        matches!(
            self,
            Self::ClaimAck
                | Self::ClaimBatchAck
                | Self::ClaimWithReadyBehind
                | Self::ClaimWithInFront(_)
        )
    }

    /// Returns `true` if the result is the time of one call instead of the number of calls per
    /// second.
    #[must_use]
    pub(crate) fn is_measured_per_call(self) -> bool {
        matches!(
            self,
            Self::ReadSince | Self::ClaimWithReadyBehind | Self::ClaimWithInFront(_)
        )
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
