//! Batches: concurrent calls that share one write transaction.
//!
//! There is one writer, so there is one lane, and any writes can share a batch.

use alkstore::Error;
use alkstore::Result;
use alkstore::engine::{
    Batch, BatchError, Batches, Batching, ClaimId, ClaimRequest, Completion, NewEvent, NewJob,
    Outcome, Queues as _, Scope, Topic, TopicSet, Write, Written,
};
use tokio::task::coop::consume_budget;

use crate::Sqlite;
use crate::backoff::Backoff;
use crate::database::Time;
use crate::error::SqlResult;
use crate::executor::Executor;
use crate::queue::{claim, complete, insert};
use crate::scope::Statements;
use crate::stream::append;

#[cfg(test)]
mod tests;

/// Name of a batch in errors.
const OPERATION: &str = "writing";

impl Batches for Sqlite {
    fn batching(&self) -> Batching {
        Batching {
            inline: true,
            timeout: self.database().settings.busy_timeout,
        }
    }

    fn lane(&self, _write: &Write<'_>) -> u64 {
        0
    }

    fn timeout_error(&self, write: &Write<'_>) -> Error {
        let reason = self.database().lock_timeout_reason();
        reason.into_error(write.operation())
    }

    async fn write_batch(&self, mut batch: Batch<'_>) -> Result<Vec<Written>, BatchError> {
        consume_budget().await;
        let database = self.database();
        // Each call of the batch has a timeout of its own.
        let mut backoff = Backoff::new(std::time::Duration::MAX);
        let statements = Statements::Several;
        let guard = database.begin_write(OPERATION, statements, &mut backoff);
        let guard = guard.await.map_err(BatchError::Failed)?;
        // Nothing is awaited from here on.
        let writes = Writes::new(batch.begin(|_, _| true));
        let run = async |x: &mut Executor<'_>, now| writes.run(x, database.time(now)).await;
        let changed = |(_, wakes): &(_, [TopicSet; 2]), wake: &mut dyn FnMut(Topic<'_>)| {
            writes.changed(wakes, wake);
        };
        match database.finish_write(&guard, statements, run, &changed) {
            Ok((written, _)) => Ok(written),
            Err(rolled_back) => Err(database.batch_error(OPERATION, rolled_back)),
        }
    }

    async fn release_claims(&self, claims: &[ClaimId<'_>]) -> Result<()> {
        let release = |claim| Completion {
            claim,
            outcome: Outcome::Release { delay: 0 },
            unique: false,
        };
        let ends: Vec<_> = claims.iter().copied().map(release).collect();
        let released = self.complete_claims(Scope::AutoCommit, &ends);
        released.await.map(|_| ())
    }
}

/// The writes of a batch by their kind, each with its index in the batch.
struct Writes<'i> {
    len: usize,
    jobs: Vec<(usize, NewJob<'i>)>,
    events: Vec<(usize, NewEvent<'i>)>,
    completions: Vec<(usize, Completion<'i>)>,
    requests: Vec<(usize, ClaimRequest<'i>)>,
}

impl<'i> Writes<'i> {
    fn new(writes: Vec<Write<'i>>) -> Self {
        let (mut jobs, mut events) = (Vec::new(), Vec::new());
        let (mut completions, mut requests) = (Vec::new(), Vec::new());
        let len = writes.len();
        for (index, write) in writes.into_iter().enumerate() {
            match write {
                Write::Insert(job) => jobs.push((index, job)),
                Write::Append(event) => events.push((index, event)),
                Write::Complete(completion) => completions.push((index, completion)),
                Write::Claim(request) => requests.push((index, request)),
            }
        }
        // Neighbours of one queue or stream share statements. The sort is stable, so the calls
        // keep their order.
        jobs.sort_by_key(|(_, job)| job.queue);
        events.sort_by_key(|(_, event)| event.stream);
        Self {
            len,
            jobs,
            events,
            completions,
            requests,
        }
    }

    /// Runs all writes, and returns their results and the queues in which jobs are pending again.
    /// Claims are the last, so that they find the jobs of the other writes.
    async fn run(
        &self,
        x: &mut Executor<'_>,
        time: Time,
    ) -> SqlResult<(Vec<Written>, [TopicSet; 2])> {
        let mut written: Vec<_> = (0..self.len).map(|_| Written::Completed(false)).collect();
        let ids = insert(x, time.now, &items(&self.jobs)).await?;
        fill(&mut written, &self.jobs, ids, Written::Inserted);
        let offsets = append(x, time.now, &items(&self.events)).await?;
        fill(&mut written, &self.events, offsets, Written::Appended);
        let (landed, completed) = complete(x, time, &items(&self.completions)).await?;
        fill(&mut written, &self.completions, landed, Written::Completed);
        let (jobs, claimed) = claim(x, time, &items(&self.requests)).await?;
        fill(&mut written, &self.requests, jobs, Written::Claimed);
        Ok((written, [completed, claimed]))
    }

    /// Wakes each changed topic once.
    fn changed(&self, wakes: &[TopicSet], wake: &mut dyn FnMut(Topic<'_>)) {
        let mut topics: Vec<_> = wakes.iter().flat_map(TopicSet::iter).collect();
        topics.extend(self.jobs.iter().map(|(_, job)| Topic::queue(job.queue)));
        topics.extend(
            self.events
                .iter()
                .map(|(_, event)| Topic::stream(event.stream)),
        );
        topics.sort_unstable();
        topics.dedup();
        topics.into_iter().for_each(wake);
    }
}

fn items<T: Copy>(indexed: &[(usize, T)]) -> Vec<T> {
    indexed.iter().map(|(_, item)| *item).collect()
}

/// Puts the results of some writes at the indexes of these writes.
fn fill<W, R>(
    written: &mut [Written],
    writes: &[(usize, W)],
    results: impl IntoIterator<Item = R>,
    result: impl Fn(R) -> Written,
) {
    for ((index, _), value) in writes.iter().zip(results) {
        if let Some(written) = written.get_mut(*index) {
            *written = result(value);
        }
    }
}
