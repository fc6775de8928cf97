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
mod traits;
mod wake;
pub(crate) mod watermark;
mod workflow;

use std::time::Duration;

use alkstore::engine::{
    BoundedClaim, ClaimId, Enqueue, HandedOver, KeyedEnqueue, Queues, Results, Settlement,
    SweepStep,
};
use alkstore::{Enqueued, Job, Result};
use futures::future::BoxFuture;

use crate::Postgres;
use crate::sql::get;
use crate::statement::{Arguments, Scope, Statement, arguments, reborrow};
pub(crate) use claim::quiet::function as quiet_claim_function;
pub(crate) use claim::{ClaimHistory, SharedPoll};
pub(crate) use functions::placeholders;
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

    fn apply_statement(&self) -> Option<String> {
        Some(self.inner().statements.apply.clone())
    }
}
