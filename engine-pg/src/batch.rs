//! Group commit: combining concurrent calls of the same kind into one statement.
//!
//! Core queues calls in *lanes* and forms the batches. This module assigns the lanes and executes
//! each batch:
//!
//! - All enqueues share one lane, and all workflow steps share another.
//! - Each stream has its own lane, because an open transaction can block publishing to it.
//! - Each queue has one lane for both claims and completions. Workers that finish together then
//!   claim together, which keeps batches large. A claim and ack takes 155 µs, compared with 260 µs
//!   in separate lanes (`benches/peers/ours` with `claim_ack --n 4000 --tasks 8`).
//!
//! In exchange, a queue's claims and completions wait for each other, and completions for different
//! queues can't share a commit. Nor can calls from different runtimes. A claim's arguments are
//! copied even if it doesn't wait.

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::time::Duration;

use alkstore::engine::{
    Batch, BatchError, Batches, Batching, ClaimId, Queues as _, Scope, Settlement, Sharing, Write,
    Writes, Written,
};
use alkstore::{Error, Result};

use crate::Postgres;
use crate::error;
use crate::execute::single_attempt;

/// How long a batch waits for a lock. The rest of its lane is waiting too.
const LOCK_TIMEOUT: Duration = Duration::from_millis(10);

/// Set in a lane's number if it may use the reserved connection when transactions fill the pool.
const MAY_USE_RESERVED: u64 = 1;

/// The lane for workflow steps. [`MAY_USE_RESERVED`] is unset to keep the reserved connection free
/// for acks and heartbeats.
const STEPS: u64 = 2;

impl Batches for Postgres {
    fn batching(&self) -> Batching {
        Batching {
            inline: false,
            timeout: self.inner().settings.operation_timeout,
        }
    }

    fn lane(&self, write: &Write<'_>) -> u64 {
        match write {
            Write::Append(event) => lane_of(event.stream) & !MAY_USE_RESERVED,
            Write::Complete(end) => lane_of(end.claim.queue) | MAY_USE_RESERVED,
            Write::Claim(claim) => lane_of(claim.request.queue) | MAY_USE_RESERVED,
            _ => 0,
        }
    }

    fn step_lane(&self) -> Option<u64> {
        Some(STEPS)
    }

    fn timeout_error(&self, write: &Write<'_>) -> Error {
        error::timed_out(write.operation(), self.inner().settings.operation_timeout)
    }

    async fn write_batch(&self, mut batch: Batch<'_>) -> Result<Vec<Written>, BatchError> {
        let inner = self.inner();
        inner.check_open().map_err(BatchError::Failed)?;
        if batch.lane() & MAY_USE_RESERVED == 0 {
            let room = inner.pool.wait_for_capacity().await;
            room.map_err(BatchError::Failed)?;
        }
        let writes = batch.take(Sharing::OneKind);
        Ok(writes.results(single_attempt(LOCK_TIMEOUT, self.write(&writes)).await?))
    }

    async fn release_claims(&self, claims: &[ClaimId<'_>]) -> Result<()> {
        let ends: Vec<_> = claims.iter().copied().map(Settlement::release).collect();
        self.settle_claims(Scope::AutoCommit, &ends).await.map(drop)
    }
}

impl Postgres {
    /// Executes a batch whose writes are all of the same kind.
    async fn write(&self, writes: &Writes<'_>) -> Result<Vec<Written>, BatchError> {
        let scope = Scope::AutoCommit;
        if !writes.jobs.is_empty() {
            return written(
                self.enqueue_jobs(scope, &writes.jobs).await,
                Written::Inserted,
            );
        }
        if !writes.events.is_empty() {
            return written(self.publish(scope, &writes.events).await, Written::Appended);
        }
        if !writes.settlements.is_empty() {
            let completed = self.settle_claims(scope, &writes.settlements).await;
            return written(completed, Written::Completed).map_err(|error| match error {
                // Split the batch, so that one locked job doesn't block the lane's other calls.
                BatchError::Blocked(error) => BatchError::Contended(error),
                error => error,
            });
        }
        if !writes.steps.is_empty() {
            return written(self.store_steps(&writes.steps).await, Written::Completed);
        }
        written(self.claim(&writes.claims).await, Written::Claimed).map_err(|error| match error {
            // `Refused` would make core silently retry each call. Callers need to see this error,
            // because the claim may have leased jobs to them.
            BatchError::Refused(error) if error::may_have_committed(&error) => {
                BatchError::Failed(error)
            }
            error => error,
        })
    }
}

/// Hashes a queue or stream name to a lane number. A collision just makes two names share a lane.
fn lane_of(name: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    hasher.finish()
}

/// Converts a batch's result for core. Transient errors other than lock conflicts go to the callers
/// without a retry, because the batch may have committed.
fn written<T>(
    results: Result<impl IntoIterator<Item = T>>,
    wrap: impl Fn(T) -> Written,
) -> Result<Vec<Written>, BatchError> {
    match results {
        Ok(results) => Ok(results.into_iter().map(wrap).collect()),
        Err(error) if error::was_blocked(&error) => Err(BatchError::Blocked(error)),
        Err(error) if error.is_transient() => Err(BatchError::Failed(error)),
        Err(error) => Err(BatchError::Refused(error)),
    }
}
