//! Batches: concurrent calls of one kind become one statement.
//!
//! Enqueues share one lane, and steps another. The publishes to a stream have a lane of their own, because they can
//! wait for a transaction that publishes to it. The claims and completions of a queue also share a
//! lane: workers that complete together then claim together, which keeps the batches large.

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

/// Lock timeout of a batch.
const LOCK_TIMEOUT: Duration = Duration::from_millis(10);

/// Bit of the lanes whose statements take the reserved connection while transactions hold the pool.
const UPKEEP: u64 = 1;

/// Lane of the steps. It lacks [`UPKEEP`], so that they leave the reserved connection to acks and heartbeats.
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
            Write::Insert(_) => 0,
            Write::Append(event) => lane_of(event.stream) & !UPKEEP,
            Write::Complete(completion) => lane_of(completion.claim.queue) | UPKEEP,
            Write::Claim(request) => lane_of(request.queue) | UPKEEP,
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
        inner.live().map_err(BatchError::Failed)?;
        if batch.lane() & UPKEEP == 0 {
            let room = inner.pool.wait_for_room().await;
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
    /// Runs writes of one kind.
    async fn write(&self, writes: &Writes<'_>) -> Result<Vec<Written>, BatchError> {
        let scope = Scope::AutoCommit;
        if !writes.jobs.is_empty() {
            return written(
                self.enqueue_jobs(scope, &writes.jobs).await,
                Written::Inserted,
            );
        }
        if !writes.events.is_empty() {
            return written(self.append(scope, &writes.events).await, Written::Appended);
        }
        if !writes.settlements.is_empty() {
            let completed = self.settle_claims(scope, &writes.settlements).await;
            return written(completed, Written::Completed).map_err(|error| match error {
                // One locked job does not hold up the other calls of the lane.
                BatchError::Blocked(error) => BatchError::Contended(error),
                error => error,
            });
        }
        if !writes.steps.is_empty() {
            return written(self.store_steps(&writes.steps).await, Written::Completed);
        }
        written(self.claim(&writes.claims).await, Written::Claimed).map_err(|error| match error {
            // Retrying each call alone would hide from the callers that they may hold jobs.
            BatchError::Refused(error) if error::may_have_committed(&error) => {
                BatchError::Failed(error)
            }
            error => error,
        })
    }
}

/// Returns the number of the lane for `name`. Two names with the same number share a lane, which is
/// harmless.
fn lane_of(name: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    hasher.finish()
}

/// Wraps the results of a batch. After an error that leaves the outcome open, only the callers may
/// retry.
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
