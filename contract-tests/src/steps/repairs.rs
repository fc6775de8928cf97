//! Finding and repairing stuck work.

mod branches;
mod bulk_cancel;
mod engines;
mod history;
mod outages;
mod restart;
mod retrying;
mod run_now;
mod suspended;

use alkstore::{Error, JobError, RestartError, RunNowOutcome, StepRef, WaitFilter};

use super::*;
pub(super) use branches::*;
pub(super) use bulk_cancel::*;
pub(super) use engines::*;
pub(super) use history::*;
pub(super) use outages::*;
pub(super) use restart::*;
pub(super) use retrying::*;
pub(super) use run_now::*;
pub(super) use suspended::*;

fn die() -> Result<(), Failure> {
    Err(Failure::permanent("stuck"))
}

fn ids(jobs: &[Job]) -> Vec<i64> {
    jobs.iter().map(|job| job.id).collect()
}

impl<E: Engine> Runs<E> {
    async fn now(&self) -> i64 {
        let scope = alkstore::engine::Scope::AutoCommit;
        self.store.engine().read_clock(scope).await.unwrap()
    }

    async fn restart(&self, id: i64, from: &str) -> Result<i64, RestartError> {
        self.plan(id, from.into()).await?.run().await.unwrap()
    }

    /// Checks that a restart is refused because of `risk`, and then accepts it.
    async fn restart_despite(&self, id: i64, from: &str, risk: alkstore::RestartRisk) {
        assert_eq!(
            self.restart(id, from).await,
            Err(RestartError::Unconfirmed(risk))
        );
        let plan = self.plan(id, from.into()).await.unwrap();
        plan.accept_risks().run().await.unwrap().unwrap();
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
