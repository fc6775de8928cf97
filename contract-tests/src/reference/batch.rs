//! Batches: writes of several calls in one commit.

use std::time::Duration;

use alkstore::engine::{
    Batch, BatchError, Batches, Batching, ClaimId, SavedStep, Scope, Sharing, Topic, TopicSet,
    Write, Writes, Written,
};
use alkstore::{Error, Result};

use super::database::Work;
use super::{Fault, Reference};

impl Batches for Reference {
    fn batching(&self) -> Batching {
        Batching {
            inline: false,
            timeout: match self.database.fault {
                Some(Fault::BusyWaitsForEver) => Duration::MAX,
                _ => self.busy_timeout,
            },
        }
    }

    fn lane(&self, _write: &Write<'_>) -> u64 {
        // There is one writer, so all writes share one lane.
        0
    }

    fn step_lane(&self) -> Option<u64> {
        Some(0)
    }

    fn timeout_error(&self, _write: &Write<'_>) -> Error {
        self.database.busy()
    }

    async fn write_batch(&self, mut batch: Batch<'_>) -> Result<Vec<Written>, BatchError> {
        self.unless_closed(self.database.connect())
            .await
            .map_err(BatchError::Failed)?;
        let stale = self.database.read_unlocked();
        // Each call of the batch has its own timeout.
        let writer = self.database.acquire_writer(Duration::MAX);
        let writer = self
            .unless_closed(writer)
            .await
            .map_err(BatchError::Failed)?;
        let writes = batch.take(Sharing::AnyKinds);
        if self.database.fault == Some(Fault::SharedCommitsLimited) && writes.jobs.len() > 500 {
            let error = Error::database("the batch failed", "too many parameters");
            return Err(BatchError::Failed(error));
        }
        let mut wakes = TopicSet::default();
        let mut written: Vec<_> = {
            let mut state = self.database.committed();
            let mut work = self.database.work(&mut state, &mut wakes);
            work.stale = stale;
            writes.results(work.write_all(&writes))
        };
        if self.database.fault == Some(Fault::BatchResultsSwapped) {
            written.reverse();
        }
        self.wake(&wakes);
        drop(writer);
        super::backend::yield_often().await;
        Ok(written)
    }

    async fn release_claims(&self, claims: &[ClaimId<'_>]) -> Result<()> {
        self.write(Scope::AutoCommit, |work| work.release_claims(claims))
            .await
    }
}

impl Work<'_> {
    /// Executes writes, and returns their results in the order of the kinds.
    fn write_all(&mut self, writes: &Writes<'_>) -> Vec<Written> {
        let ids = self
            .insert_jobs(&writes.jobs)
            .into_iter()
            .map(Written::Inserted);
        let offsets = self.append_events(&writes.events).into_iter();
        let ended = self.settle_claims(&writes.settlements).into_iter();
        let is_stored = |step| self.save_step(step) != SavedStep::ClaimLost;
        let saved = Vec::from_iter(writes.steps.iter().map(is_stored));
        ids.chain(offsets.map(Written::Appended))
            .chain(ended.map(Written::Completed))
            .chain(
                writes
                    .claims
                    .iter()
                    .map(|claim| Written::Claimed(self.claim(claim))),
            )
            .chain(saved.into_iter().map(Written::Completed))
            .collect()
    }

    pub(super) fn release_claims(&mut self, claims: &[ClaimId<'_>]) {
        if self.rules.breaks(Fault::DroppedClaimsStay) {
            return;
        }
        let mut rules = self.rules;
        if rules.breaks(Fault::StaleClaimReleases) {
            rules.fault = Some(Fault::StaleHandleActs);
        }
        for claim in claims {
            let Some(job) = self.state.jobs.get_mut(&claim.id) else {
                continue;
            };
            if rules.holds(job, claim) {
                rules.give_back(job, 0);
                job.attempts += i64::from(rules.breaks(Fault::DroppedClaimsCount));
                self.wakes.add(Topic::queue(claim.queue));
            }
        }
    }
}
