//! The `Workflows` implementation.

use alkstore::engine::{
    CancelTarget, ClaimId, ForgetSteps, NewSignal, NewStep, RequeuedJob, Rollback, RunAddress,
    RunEnd, RunFilter, RunIds, RunPage, SavedStep, Scope, SuspendedPage, Workflows,
};
use alkstore::{
    CancelOutcome, Job, Result, RunNowOutcome, Signal, Step, StepKind, UnexpectedSignal,
};

use crate::reference::operate::first;
use crate::reference::{Reference, ReferenceConn, workflow};

impl Workflows for Reference {
    fn has_runs(&self) -> bool {
        true
    }

    async fn step_key_salt(&self) -> Result<Option<i64>> {
        self.read(Scope::AutoCommit, |work| work.state.step_key_salt)
            .await
    }

    async fn begin_run(&self, claim: &ClaimId<'_>) -> Result<bool> {
        self.write(Scope::AutoCommit, |work| work.hold_run(claim).is_some())
            .await
    }

    async fn save_step(
        &self,
        scope: Scope<'_, ReferenceConn>,
        step: &NewStep<'_>,
    ) -> Result<SavedStep> {
        self.write(scope, |work| work.save_step(step)).await
    }

    async fn suspend_run(&self, claim: &ClaimId<'_>, number: i64) -> Result<bool> {
        self.write(Scope::AutoCommit, |work| work.suspend_run(claim, number))
            .await
    }

    async fn send_signal(
        &self,
        scope: Scope<'_, ReferenceConn>,
        signal: &NewSignal<'_>,
    ) -> Result<bool> {
        self.write(scope, |work| work.send_signal(signal)).await
    }

    async fn count_signals(
        &self,
        scope: Scope<'_, ReferenceConn>,
        run_ids: &[i64],
    ) -> Result<Vec<u64>> {
        self.read(scope, |work| {
            let count =
                |&id: &i64| work.state.signals.range((id, 0)..=(id, i64::MAX)).count() as u64;
            run_ids.iter().map(count).collect()
        })
        .await
    }

    async fn list_steps(&self, page: RunPage) -> Result<Vec<Step>> {
        self.read(Scope::AutoCommit, |work| {
            workflow::page(&work.state.steps, page, Step::page_bytes)
        })
        .await
    }

    async fn list_signals(&self, page: RunPage) -> Result<Vec<Signal>> {
        let size = |signal: &Signal| signal.value.len();
        self.read(Scope::AutoCommit, |work| {
            workflow::page(&work.state.signals, page, size)
        })
        .await
    }

    async fn locate_run(
        &self,
        scope: Scope<'_, ReferenceConn>,
        queue: &str,
        address: RunAddress<'_>,
    ) -> Result<Option<RunIds>> {
        self.read(scope, |work| work.locate_run(queue, address))
            .await
    }

    async fn find_queue_of(&self, id: i64) -> Result<Option<String>> {
        self.read(Scope::AutoCommit, |work| work.find_queue_of(id))
            .await
    }

    async fn requeue_run(
        &self,
        scope: Scope<'_, ReferenceConn>,
        run_id: i64,
        job: i64,
    ) -> Result<()> {
        self.write(scope, |work| work.requeue_run(run_id, job))
            .await
    }

    async fn record_requeues(
        &self,
        scope: Scope<'_, ReferenceConn>,
        jobs: &[RequeuedJob<'_>],
    ) -> Result<()> {
        self.write(scope, |work| {
            jobs.iter().for_each(|job| work.record_requeue(job))
        })
        .await
    }

    async fn request_cancel(
        &self,
        scope: Scope<'_, ReferenceConn>,
        target: CancelTarget<'_>,
    ) -> Result<CancelOutcome> {
        self.write(scope, |work| work.request_cancel(target)).await
    }

    async fn end_run(&self, claim: &ClaimId<'_>, end: RunEnd<'_>) -> Result<bool> {
        self.write(Scope::AutoCommit, |work| work.end_run(claim, end))
            .await
    }

    async fn outline_run(&self, scope: Scope<'_, ReferenceConn>, run_id: i64) -> Result<Vec<Step>> {
        use StepKind::{Cancelled, Compensation, Join, Pivot};
        self.read(scope, |work| {
            work.steps_of(run_id)
                .filter(|step| matches!(step.kind, Join | Compensation | Pivot | Cancelled))
                .cloned()
                .collect()
        })
        .await
    }

    async fn find_runs(
        &self,
        scope: Scope<'_, ReferenceConn>,
        filter: RunFilter<'_>,
    ) -> Result<Vec<i64>> {
        self.read(scope, |work| work.find_runs(filter)).await
    }

    async fn roll_back_run(
        &self,
        scope: Scope<'_, ReferenceConn>,
        rollback: &Rollback<'_>,
    ) -> Result<()> {
        self.write(scope, |work| work.roll_back_run(rollback)).await
    }

    async fn drop_rerun(
        &self,
        scope: Scope<'_, ReferenceConn>,
        queue: &str,
        key: &str,
    ) -> Result<()> {
        self.write(scope, |work| work.drop_rerun(queue, key)).await
    }

    async fn run_job_now(&self, queue: &str, id: i64) -> Result<RunNowOutcome> {
        self.write(Scope::AutoCommit, |work| work.run_job_now(queue, id))
            .await
    }

    async fn run_unchanged_now(&self, queue: &str, jobs: &[Job]) -> Result<Vec<i64>> {
        self.write(Scope::AutoCommit, |work| {
            let ready = jobs.iter().filter(|job| work.run_unchanged_now(queue, job));
            ready.map(|job| job.id).collect()
        })
        .await
    }

    async fn cancel_unchanged(&self, queue: &str, jobs: &[Job]) -> Result<Vec<i64>> {
        self.write(Scope::AutoCommit, |work| {
            let cancelled = jobs.iter().filter(|job| work.cancel_unchanged(queue, job));
            cancelled.map(|job| job.id).collect()
        })
        .await
    }

    async fn forget_steps(
        &self,
        scope: Scope<'_, ReferenceConn>,
        steps: ForgetSteps<'_>,
    ) -> Result<()> {
        self.write(scope, |work| work.forget_steps(steps)).await
    }

    async fn list_suspended(&self, page: SuspendedPage<'_>) -> Result<Vec<(Job, i64)>> {
        self.read(Scope::AutoCommit, |work| work.list_suspended(page))
            .await
    }

    async fn find_waits(&self, run_ids: &[i64]) -> Result<Vec<Step>> {
        self.read(Scope::AutoCommit, |work| {
            let waits = work.suspensions().map(|(_, wait)| wait);
            waits
                .filter(|wait| run_ids.contains(&wait.run_id))
                .collect()
        })
        .await
    }

    async fn list_unexpected_signals(
        &self,
        min_age_s: i64,
        limit: i64,
    ) -> Result<Vec<UnexpectedSignal>> {
        self.read(Scope::AutoCommit, |work| {
            first(limit, work.unexpected_signals(min_age_s))
        })
        .await
    }

    async fn list_live_members(&self, fan_in: i64, limit: i64) -> Result<Vec<i64>> {
        self.read(Scope::AutoCommit, |work| {
            first(limit, work.live_members(fan_in).into_iter())
        })
        .await
    }
}
