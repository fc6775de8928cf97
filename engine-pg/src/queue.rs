//! Job queues on Postgres, with one module for each stage of a job's life.
//!
//! Start with `row.rs`, which explains how jobs and their states are stored. The logic for unique
//! jobs, groups, fan-ins and workflows is mostly in `schema/functions/`. The `snapshots` folder has
//! the assembled SQL of a plain job's path, and of the unique and fan-in inserts.

pub(crate) mod check;
mod claim;
mod end;
mod errors;
mod fan_in;
mod functions;
mod insert;
mod lease;
mod list;
mod policy;
mod repair;
pub(crate) mod row;
#[cfg(test)]
mod snapshots;
mod wake;
pub(crate) mod watermark;
mod workflow;

use std::time::Duration;

use alkstore::engine::{
    BoundedClaim, CancelOutcome, CancelTarget, ClaimId, Enqueue, HandedOver, KeyedEnqueue,
    NewFanIn, NewSignal, NewStep, Progress, Queues, RequeuedJob, Results, Rollback, RunAddress,
    RunEnd, RunFilter, RunIds, RunPage, SavedStep, Settlement, SweepStep,
};
use alkstore::{EndedMember, Enqueued, FanIn, Job, Policy, Result, Signal, Step};
use futures::future::BoxFuture;

use crate::Postgres;
use crate::sql::get;
use crate::statement::{Arguments, Scope, Statement, arguments, reborrow};
pub(crate) use claim::quiet::function as quiet_claim_function;
pub(crate) use claim::{ClaimHistory, SharedPoll};
pub(crate) use functions::expand_placeholders;
pub(crate) use insert::IDS_PER_BLOCK;
pub(crate) use list::Page;
pub(crate) use policy::KnownQueues;
pub(crate) use wake::waking;
pub(crate) use workflow::suspensions;

/// Payload byte budget for one step of a sweep or trim. A step always takes at least one row.
pub(crate) const MAX_BYTES_PER_CHUNK: i64 = 8 << 20;

/// All queue statements for one schema.
#[derive(Debug)]
pub(crate) struct Statements {
    inserts: insert::Inserts,
    claims: claim::Claims,
    leases: lease::Leases,
    acks: end::ack::Acks,
    cancels: end::cancel::Cancels,
    purges: end::purge::Purges,
    history: end::history::History,
    leftovers: end::leftovers::Leftovers,
    fan_ins: fan_in::FanIns,
    lists: list::Lists,
    policies: policy::Policies,
    workflows: workflow::Workflows,
    repairs: repair::Repairs,
    survey: Statement,
}

impl Statements {
    pub(crate) fn new(schema: &str, channel: &str) -> Self {
        Self {
            inserts: insert::Inserts::new(schema, channel),
            claims: claim::Claims::new(schema, channel),
            leases: lease::Leases::new(schema, channel),
            acks: end::ack::Acks::new(schema, channel),
            cancels: end::cancel::Cancels::new(schema, channel),
            purges: end::purge::Purges::new(schema, channel),
            history: end::history::History::new(schema),
            leftovers: end::leftovers::Leftovers::new(schema, channel),
            fan_ins: fan_in::FanIns::new(schema),
            lists: list::Lists::new(schema),
            policies: policy::Policies::new(schema, channel),
            workflows: workflow::Workflows::new(schema, channel),
            repairs: repair::Repairs::new(schema, channel),
            survey: watermark::survey(schema).allow_reserved(),
        }
    }
}

impl Postgres {
    fn sql(&self) -> &Statements {
        &self.inner().statements.queue
    }
}

impl Queues for Postgres {
    async fn enqueue_jobs(&self, scope: Scope<'_>, jobs: &[Enqueue<'_>]) -> Result<Results<i64>> {
        self.insert(scope, jobs).await
    }

    async fn enqueue_keyed(
        &self,
        scope: Scope<'_>,
        jobs: &[KeyedEnqueue<'_>],
    ) -> Result<Results<Enqueued>> {
        self.insert_keyed(scope, jobs).await
    }

    async fn claim_bounded(&self, claims: &[BoundedClaim<'_>]) -> Result<Vec<Vec<Job>>> {
        self.claim(claims).await
    }

    async fn settle_claims(
        &self,
        scope: Scope<'_>,
        ends: &[Settlement<'_>],
    ) -> Result<Results<bool>> {
        self.settle(scope, ends).await
    }

    async fn try_settle_claims(&self, ends: &[Settlement<'_>]) -> Result<Results<Option<bool>>> {
        self.try_settle(ends).await
    }

    fn can_ack_and_claim(&self) -> bool {
        true
    }

    async fn ack_and_claim(
        &self,
        acks: &[Settlement<'_>],
        claim: BoundedClaim<'_>,
    ) -> Result<Option<HandedOver>> {
        self.hand_over(acks, claim).await
    }

    async fn try_extend_claims(
        &self,
        claims: &[ClaimId<'_>],
        extend: i64,
    ) -> Result<Results<Option<bool>>> {
        self.try_extend(claims, extend).await
    }

    async fn find_claim_count(&self, scope: Scope<'_>, claim: &ClaimId<'_>) -> Result<Option<i64>> {
        self.read_claim_count(scope, claim).await
    }

    async fn extend_claims(&self, claims: &[ClaimId<'_>], extend: i64) -> Result<Results<bool>> {
        self.extend(claims, extend).await
    }

    async fn refund_attempt(&self, claim: &ClaimId<'_>) -> Result<bool> {
        self.refund(claim).await
    }

    async fn next_ready(&self, queue: &str) -> Result<Option<Duration>> {
        self.find_next_ready(queue).await
    }

    fn idle_time(&self, queue: &str) -> Duration {
        self.remaining_idle_time(queue)
    }

    fn watch_queue(&self, queue: &str, is_starting: bool) -> Option<BoxFuture<'static, ()>> {
        self.watch_by_shared_poll(queue, is_starting)
    }

    async fn cancel_job(&self, queue: &str, id: i64) -> Result<bool> {
        self.cancel_job_in(Scope::AutoCommit, queue, id).await
    }

    async fn cancel_job_in(&self, scope: Scope<'_>, queue: &str, id: i64) -> Result<bool> {
        self.cancel(scope, queue, id).await
    }

    async fn find_unique(&self, scope: Scope<'_>, queue: &str, key: &str) -> Result<Option<i64>> {
        let find = &self.sql().lists.find_unique;
        let arguments = || arguments![queue, key];
        let rows = self.inner().run(scope, find, arguments).await?;
        rows.first().map_or(Ok(None), |row| get(row, "job"))
    }

    async fn find_job(&self, scope: Scope<'_>, queue: &str, id: i64) -> Result<Option<Job>> {
        self.read_job(scope, queue, id).await
    }

    async fn read_jobs(
        &self,
        mut scope: Scope<'_>,
        queue: &str,
        after: i64,
        limit: i64,
    ) -> Result<Vec<Job>> {
        if matches!(scope, Scope::InTx(_)) {
            let apply = &self.sql().lists.apply_replacements;
            self.inner()
                .run(reborrow(&mut scope), apply, Arguments::default)
                .await?;
        }
        let live = &self.sql().lists.live;
        let arguments = || arguments![after, queue, limit];
        self.inner().read(scope, live, arguments, row::job).await
    }

    async fn sweep_jobs(&self, queue: &str) -> Result<SweepStep> {
        self.sweep(queue).await
    }

    async fn clear_expired(&self, queue: &str) -> Result<Option<Duration>> {
        self.expire_batch(queue).await
    }

    async fn expire_job(&self, queue: &str, id: i64) -> Result<()> {
        self.expire(queue, id).await
    }

    fn has_policies(&self) -> bool {
        true
    }

    fn has_group_rates(&self) -> bool {
        true
    }

    async fn set_policy(&self, queue: &str, policy: Policy) -> Result<()> {
        self.store_policy(Scope::AutoCommit, queue, policy).await
    }

    async fn read_policy(&self, queue: &str) -> Result<Policy> {
        self.stored_policy(queue).await
    }

    async fn shift_rate(&self, queue: &str, by_us: i64) -> Result<()> {
        let shift = &self.sql().policies.shift_rate;
        let arguments = || arguments![queue, by_us];
        self.inner()
            .run(Scope::AutoCommit, shift, arguments)
            .await
            .map(drop)
    }

    async fn save_progress(&self, reports: &[Progress<'_>]) -> Result<Results<bool>> {
        self.store_progress(reports).await
    }

    async fn ended_jobs(&self, queue: &str, ids: &[i64]) -> Result<Vec<i64>> {
        let ended = &self.sql().lists.ended;
        let arguments = || arguments![self.inner().arguments(); queue, ids];
        self.inner()
            .read(Scope::AutoCommit, ended, arguments, |row| get(row, "job"))
            .await
    }

    fn has_fan_ins(&self) -> bool {
        true
    }

    async fn enqueue_fan_in(&self, scope: Scope<'_>, fan_in: &NewFanIn<'_>) -> Result<Vec<i64>> {
        self.insert_fan_in(scope, fan_in).await
    }

    async fn find_fan_in(&self, scope: Scope<'_>, id: i64) -> Result<Option<FanIn>> {
        self.read_fan_in(scope, id).await
    }

    async fn list_fan_ins(&self, after: i64, limit: i64) -> Result<Vec<FanIn>> {
        self.read_fan_ins(after, limit).await
    }

    async fn list_ended_members(
        &self,
        scope: Scope<'_>,
        id: i64,
        after: i64,
        limit: i64,
    ) -> Result<Vec<EndedMember>> {
        self.read_ended_members(scope, id, after, limit).await
    }

    async fn cancel_members(&self, scope: Scope<'_>, fan_in: &FanIn) -> Result<Vec<i64>> {
        self.cancel_live_members(scope, fan_in).await
    }

    fn has_runs(&self) -> bool {
        true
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

    async fn requeue_run(&self, scope: Scope<'_>, run_id: i64, job: i64) -> Result<()> {
        self.requeue_workflow(scope, run_id, job).await
    }

    async fn list_steps(&self, page: RunPage) -> Result<Vec<Step>> {
        self.read_steps(page).await
    }

    async fn list_signals(&self, page: RunPage) -> Result<Vec<Signal>> {
        self.read_signals(page).await
    }

    fn has_run_control(&self) -> bool {
        true
    }

    async fn locate_run(
        &self,
        scope: Scope<'_>,
        queue: &str,
        address: RunAddress<'_>,
    ) -> Result<Option<RunIds>> {
        self.find_workflow(scope, queue, address).await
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

    async fn count_signals(&self, run_ids: &[i64]) -> Result<Vec<u64>> {
        self.read_signal_counts(run_ids).await
    }

    fn has_long_retries(&self) -> bool {
        true
    }

    fn has_sagas(&self) -> bool {
        true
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

    fn apply_statement(&self) -> Option<String> {
        Some(self.inner().statements.apply.clone())
    }
}
