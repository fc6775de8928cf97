//! Classifying dead sagas and their children by the repair that they need.

use crate::engine::{Engine, Job, Scope, StepKind};
use crate::error::Result;
use crate::headers::CALLED;
use crate::queue::Queue;
use crate::saga::rules::Phase;

/// A dead job's part in a saga, a `call` or a `join`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeadSaga {
    /// A requeue carries on with it.
    Owing,
    /// It owes and has a request, so a requeue rolls it back.
    Requested,
    /// It owes, but its handler has returned `Ok`, and may have shipped in a plain step.
    RefusedSuccess {
        /// Whether a requeue would roll it back.
        has_request: bool,
    },
    /// Its pivot may have taken effect.
    InDoubt,
    /// It can't run again.
    RolledBack,
    /// A child with a request. After a requeue, it could take effect after its parent's compensations.
    CancelledChild,
    /// A workflow's child. Its parent gets the failure, and may have done the work in another way.
    CalledChild {
        /// Whether the child owes compensations of its own.
        owes: bool,
    },
}

impl DeadSaga {
    /// Classifies a job without a query, as if it had no cancellation request.
    #[must_use]
    pub fn of(job: &Job) -> Option<Self> {
        Self::with_request(job, false)
    }

    /// Returns whether [`DeadSaga::read`] has to look for a request.
    pub fn needs_query<E: Engine>(queue: &Queue<E>, job: &Job) -> bool {
        job.phase() == Phase::Owing || job.is_sagas_child(queue.shared_name())
    }

    /// Classifies a job.
    pub async fn read<E: Engine>(queue: &Queue<E>, job: &Job) -> Result<Option<Self>> {
        let is_child = job.is_sagas_child(queue.shared_name());
        let has_request = Self::needs_query(queue, job) && has_request(queue, job).await?;
        if is_child && !job.phase().may_requeue_child(has_request) {
            return Ok(Some(Self::CancelledChild));
        }
        let was_called = job.headers.get(CALLED) == Some(queue.shared_name());
        Ok(match Self::with_request(job, has_request) {
            None if was_called => Some(Self::CalledChild { owes: false }),
            Some(Self::Owing | Self::InDoubt) if was_called => {
                Some(Self::CalledChild { owes: true })
            }
            saga => saga,
        })
    }

    fn with_request(job: &Job, has_request: bool) -> Option<Self> {
        Some(match job.phase() {
            Phase::Owing if job.has_refused_success() => Self::RefusedSuccess { has_request },
            Phase::Owing if has_request => Self::Requested,
            Phase::Owing => Self::Owing,
            Phase::InDoubt => Self::InDoubt,
            Phase::RolledBack => Self::RolledBack,
            Phase::Plain | Phase::Committed => return None,
        })
    }
}

/// Returns `false` if a wait has already received a request, because the workflow is then cleaning up.
async fn has_request<E: Engine>(queue: &Queue<E>, job: &Job) -> Result<bool> {
    let (engine, id) = (queue.engine_if_open()?, job.run_or_own_id());
    if !engine.has_runs() || queue.store().cancel_requested_at(id).await?.is_none() {
        return Ok(false);
    }
    let outline = engine.outline_run(Scope::AutoCommit, id).await?;
    Ok(outline.iter().all(|step| step.kind != StepKind::Cancelled))
}
