//! Helpers for the cases on workflow control.

use alkstore::worker::Summary;
use alkstore::{JobHandle, RunNowOutcome, StopToken};

use super::*;

pub(super) const PAID: SignalName<i64> = SignalName::new("paid");
pub(super) const KEY: &str = "order 17";

/// Three tries, exactly an hour apart.
pub(super) const HOURLY: StepRetry = StepRetry::attempts(3).backoff(HOUR).backoff_max(HOUR);

pub(super) fn freeing_groups() -> Policy {
    Policy::default().group_limit(1).free_group_on_wait()
}

pub(super) fn freeing_on_retry() -> Policy {
    Policy::default().group_limit(1).free_group_on_retry()
}

pub(super) async fn until_idle<E: Engine>(worker: Worker<E, ()>) -> Summary {
    let run = Box::pin(worker.run_until_idle(StopToken::new()));
    run.await.unwrap()
}

pub(super) fn fail(error: &str) -> Result<(), Failure> {
    Err(error.into())
}

/// A workflow that waits a day for a payment, and logs what it got.
pub(super) async fn await_payment(
    mut run: Attempt<()>,
    order: i64,
    log: Log,
) -> Result<(), Failure> {
    let paid = run.receive(PAID, DAY).await?;
    log.add(format!("{order} got {paid:?}"));
    Ok(())
}

/// Asserts that exactly one attempt failed, with an error that contains all of `parts`.
#[track_caller]
pub(super) fn assert_failed(drained: &Drained, parts: &[&str]) {
    let errors = errors(drained);
    assert!(
        errors.len() == 1 && parts.iter().all(|part| errors[0].contains(part)),
        "{errors:?}"
    );
}

impl<E: Engine> Runs<E> {
    /// Sends later jobs with these options.
    pub(super) fn with_opts(mut self, opts: QueueOpts) -> Self {
        self.queue = self.store.queue("runs", opts).unwrap().typed();
        self
    }

    pub(super) fn retrying_for_a_day(self) -> Self {
        self.with_opts(QueueOpts::default().retry_for(DAY))
    }

    pub(super) async fn set_policy(&self, policy: Policy) {
        self.queue.set_policy(policy).await.unwrap();
    }

    pub(super) async fn send_keyed(&self, payload: i64) -> i64 {
        self.queue
            .job(&payload)
            .unique(KEY, OnConflict::Keep)
            .send()
            .await
            .unwrap()
            .id
    }

    pub(super) async fn send_grouped(&self, payload: i64) -> i64 {
        self.queue.job(&payload).group("a").send().await.unwrap()
    }

    /// Claims every claimable job, and asserts that they have these ids.
    pub(super) async fn claim_all(&self, expected: &[i64]) -> Vec<JobHandle<E>> {
        let claims = self.queue.claim_batch("w", 99).await.unwrap();
        assert_eq!(
            Vec::from_iter(claims.iter().map(|claim| claim.id)),
            expected
        );
        claims
    }

    pub(super) async fn claim_only(&self, id: i64) -> JobHandle<E> {
        self.claim_all(&[id]).await.remove(0)
    }

    pub(super) async fn ack_only(&self, id: i64) {
        assert!(self.claim_only(id).await.ack().await.unwrap());
    }

    pub(super) async fn retry_only(&self, id: i64, error: &str, delay_s: i64) {
        assert!(
            self.claim_only(id)
                .await
                .retry(error, Some(delay_s))
                .await
                .unwrap()
        );
    }

    pub(super) async fn run_now(&self, id: i64) -> RunNowOutcome {
        self.queue.run_now(id).await.unwrap()
    }

    pub(super) async fn end_delay(&self, id: i64) {
        assert_eq!(self.run_now(id).await, RunNowOutcome::Ready);
    }

    /// Claims the next job and makes it die, without running a handler.
    pub(super) async fn kill_next(&self) {
        let claim = self.queue.claim_one("w").await.unwrap().unwrap();
        assert!(claim.fail(None).await.unwrap());
    }

    pub(super) async fn current(&self, workflow: i64) -> Job {
        self.queue.workflow(workflow).get().await.unwrap().unwrap()
    }

    pub(super) async fn requeue(&self, workflow: i64) -> i64 {
        let dead = self.current(workflow).await;
        self.queue.requeue(dead.id).await.unwrap().unwrap()
    }

    pub(super) async fn pay(&self, workflow: i64, cents: i64) -> SignalOutcome {
        self.queue
            .workflow(workflow)
            .signal(PAID, &cents)
            .await
            .unwrap()
    }

    /// Sends a signal through the handle, and asserts that the workflow is live.
    pub(super) async fn signal_live(&self, workflow: i64, name: &str, value: i64) {
        let workflow = self.queue.workflow(workflow);
        let outcome = workflow.signal_untyped(name, &value).await.unwrap();
        assert_eq!(outcome, SignalOutcome::Live);
    }

    pub(super) async fn cancel(&self, workflow: i64) -> CancelOutcome {
        self.queue
            .workflow(workflow)
            .request_cancel()
            .await
            .unwrap()
    }

    pub(super) async fn kinds(&self, workflow: i64) -> Vec<StepKind> {
        let steps = self.queue.workflow(workflow).steps().await.unwrap();
        steps.iter().map(|step| step.kind).collect()
    }

    pub(super) async fn listed(&self, state: JobState) -> Vec<i64> {
        let page = self.queue.jobs(state, None, 99).await.unwrap();
        page.jobs.iter().map(|job| job.id).collect()
    }

    /// Returns a second queue, which no worker handles.
    pub(super) fn children(&self) -> TypedQueue<E, i64> {
        self.store
            .queue("children", QueueOpts::default())
            .unwrap()
            .typed()
    }

    /// Acks the next job in that queue, and returns its payload.
    pub(super) async fn finish_child(&self) -> i64 {
        let claim = self.children().claim_one("w").await.unwrap().unwrap();
        let payload = claim.job().payload_as().unwrap();
        assert!(claim.ack().await.unwrap());
        payload
    }
}
