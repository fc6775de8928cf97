//! The `Workflows` implementation.

use alkstore::engine::{
    CancelTarget, ClaimId, ForgetSteps, NewSignal, NewStep, RequeuedJob, Rollback, RunAddress,
    RunEnd, RunFilter, RunIds, RunPage, SavedStep, SuspendedPage, Workflows,
};
use alkstore::{CancelOutcome, Job, Result, RunNowOutcome, Signal, Step, UnexpectedSignal};

use crate::Postgres;
use crate::statement::Scope;

impl Workflows for Postgres {
    fn has_runs(&self) -> bool {
        true
    }

    async fn step_key_salt(&self) -> Result<Option<i64>> {
        self.read_salt().await
    }

    async fn begin_run(&self, claim: &ClaimId<'_>) -> Result<bool> {
        self.begin_workflow(claim).await
    }

    async fn save_step(&self, scope: Scope<'_>, step: &NewStep<'_>) -> Result<SavedStep> {
        self.store_step(scope, step).await
    }

    async fn suspend_run(&self, claim: &ClaimId<'_>, number: i64) -> Result<bool> {
        self.suspend(claim, number).await
    }

    async fn send_signal(&self, scope: Scope<'_>, signal: &NewSignal<'_>) -> Result<bool> {
        self.store_signal(scope, signal).await
    }

    async fn count_signals(&self, scope: Scope<'_>, run_ids: &[i64]) -> Result<Vec<u64>> {
        self.read_signal_counts(scope, run_ids).await
    }

    async fn list_steps(&self, page: RunPage) -> Result<Vec<Step>> {
        self.read_steps(page).await
    }

    async fn list_signals(&self, page: RunPage) -> Result<Vec<Signal>> {
        self.read_signals(page).await
    }

    async fn locate_run(
        &self,
        scope: Scope<'_>,
        queue: &str,
        address: RunAddress<'_>,
    ) -> Result<Option<RunIds>> {
        self.find_workflow(scope, queue, address).await
    }

    async fn find_queue_of(&self, id: i64) -> Result<Option<String>> {
        self.read_queue_of(id).await
    }

    async fn requeue_run(&self, scope: Scope<'_>, run_id: i64, job: i64) -> Result<()> {
        self.requeue_workflow(scope, run_id, job).await
    }

    async fn record_requeues(&self, scope: Scope<'_>, jobs: &[RequeuedJob<'_>]) -> Result<()> {
        self.store_requeues(scope, jobs).await
    }

    async fn request_cancel(
        &self,
        scope: Scope<'_>,
        target: CancelTarget<'_>,
    ) -> Result<CancelOutcome> {
        self.cancel_gracefully(scope, target).await
    }

    async fn end_run(&self, claim: &ClaimId<'_>, end: RunEnd<'_>) -> Result<bool> {
        self.end_workflow(claim, end).await
    }

    async fn outline_run(&self, scope: Scope<'_>, run_id: i64) -> Result<Vec<Step>> {
        self.read_outline(scope, run_id).await
    }

    async fn find_runs(&self, scope: Scope<'_>, filter: RunFilter<'_>) -> Result<Vec<i64>> {
        self.find_workflows(scope, filter).await
    }

    async fn lock_run(&self, scope: Scope<'_>, queue: &str, id: i64) -> Result<()> {
        self.lock_workflow(scope, queue, id).await
    }

    async fn roll_back_run(&self, scope: Scope<'_>, rollback: &Rollback<'_>) -> Result<()> {
        self.roll_back_workflow(scope, rollback).await
    }

    async fn drop_rerun(&self, scope: Scope<'_>, queue: &str, key: &str) -> Result<()> {
        self.delete_rerun(scope, queue, key).await
    }

    async fn run_job_now(&self, queue: &str, id: i64) -> Result<RunNowOutcome> {
        self.end_delay(queue, id).await
    }

    async fn run_unchanged_now(&self, queue: &str, jobs: &[Job]) -> Result<Vec<i64>> {
        self.end_listed_delays(queue, jobs).await
    }

    async fn cancel_unchanged(&self, queue: &str, jobs: &[Job]) -> Result<Vec<i64>> {
        self.cancel_listed(queue, jobs).await
    }

    async fn forget_steps(&self, scope: Scope<'_>, steps: ForgetSteps<'_>) -> Result<()> {
        self.delete_steps(scope, steps).await
    }

    async fn list_suspended(&self, page: SuspendedPage<'_>) -> Result<Vec<(Job, i64)>> {
        self.read_suspended(page).await
    }

    async fn find_waits(&self, run_ids: &[i64]) -> Result<Vec<Step>> {
        self.read_waits(run_ids).await
    }

    async fn list_unexpected_signals(
        &self,
        min_age_s: i64,
        limit: i64,
    ) -> Result<Vec<UnexpectedSignal>> {
        self.read_unexpected_signals(min_age_s, limit).await
    }

    async fn list_live_members(&self, fan_in: i64, limit: i64) -> Result<Vec<i64>> {
        self.read_live_members(fan_in, limit).await
    }
}
