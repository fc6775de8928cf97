//! Finding and repairing stuck work.

mod bulk_cancel;
mod engines;
mod history;
mod outages;
mod restart;
mod run_now;
mod suspended;

use alkstore::{Error, JobError, JobHandle, RestartError, RunNowOutcome, StepRef, WaitFilter};

use super::*;
pub(super) use bulk_cancel::*;
pub(super) use engines::*;
pub(super) use history::*;
pub(super) use outages::*;
pub(super) use restart::*;
pub(super) use run_now::*;
pub(super) use suspended::*;

fn die() -> Result<(), Failure> {
    Err(Failure::permanent("stuck"))
}

/// Runs a future where we can't await it, such as in a bulk cancel's filter.
pub(super) fn block_on<T>(call: impl Future<Output = T>) -> T {
    tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(call))
}

fn ids(jobs: &[Job]) -> Vec<i64> {
    jobs.iter().map(|job| job.id).collect()
}

impl<E: Engine> Runs<E> {
    async fn now(&self) -> i64 {
        let scope = alkstore::engine::Scope::AutoCommit;
        self.store.engine().read_clock(scope).await.unwrap()
    }

    /// Claims every claimable job, and asserts that they have these ids.
    async fn claim_all(&self, expected: &[i64]) -> Vec<JobHandle<E>> {
        let claims = self.queue.claim_batch("w", 99).await.unwrap();
        assert_eq!(
            Vec::from_iter(claims.iter().map(|claim| claim.id)),
            expected
        );
        claims
    }

    async fn claim_only(&self, id: i64) -> JobHandle<E> {
        self.claim_all(&[id]).await.remove(0)
    }

    async fn ack_only(&self, id: i64) {
        assert!(self.claim_only(id).await.ack().await.unwrap());
    }

    async fn retry_only(&self, id: i64, error: &str, delay_s: i64) {
        assert!(
            self.claim_only(id)
                .await
                .retry(error, Some(delay_s))
                .await
                .unwrap()
        );
    }

    async fn run_now(&self, id: i64) -> RunNowOutcome {
        self.queue.run_now(id).await.unwrap()
    }

    async fn end_delay(&self, id: i64) {
        assert_eq!(self.run_now(id).await, RunNowOutcome::Ready);
    }

    async fn restart(&self, id: i64, from: &str) -> Result<i64, RestartError> {
        self.plan(id, from.into()).await?.run().await.unwrap()
    }

    async fn plan(&self, id: i64, from: StepRef<'_>) -> Result<alkstore::Restart<E>, RestartError> {
        self.queue.workflow(id).plan_restart(from).await.unwrap()
    }

    async fn messages(&self, id: i64) -> Vec<String> {
        let errors = self.current(id).await.errors;
        errors.into_iter().map(|error| error.message).collect()
    }

    /// Asserts that the list and the statistics agree on the suspended workflows.
    async fn assert_suspended(&self, expected: &[i64]) {
        let page = self
            .queue
            .suspended(WaitFilter::default(), None, 99)
            .await
            .unwrap();
        assert_eq!((&*ids(&page.jobs), page.next), (expected, None));
        let queues = self.store.stats().await.unwrap().queues;
        let stats = queues.iter().find(|queue| queue.name == "runs");
        assert_eq!(
            stats.map_or(0, |stats| stats.suspended.at_least),
            expected.len() as u64
        );
    }

    /// Returns a worker whose workflows suspend once. Payloads 0 to 3 select a sleep, a step's
    /// backoff, a signal wait and a join.
    fn suspending_worker(&self) -> Worker<E, ()> {
        let children = self.children();
        self.worker(async move |mut run, payload, log| match payload {
            0 => run.sleep("pause", DAY).await,
            1 => {
                let book = async || match log.add(run.step_key("book")) {
                    1 => fail("busy"),
                    _ => Ok(()),
                };
                run.try_step("book", HOURLY, book).await?
            }
            2 => run.receive(PAID, DAY).await.map(drop),
            _ => run.join("ship", children.each(&[1]), DAY).await.map(drop),
        })
    }
}
