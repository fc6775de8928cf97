//! Queues in SQL.

mod ack;
mod candidates;
mod claim;
mod complete;
mod dead;
mod extend;
mod insert;
mod job;
mod list;
mod next_ready;
mod policy;
mod policy_lists;
mod results;
mod sweep;
mod unique;
pub(crate) mod watermark;

use std::time::Duration;

use alkstore::engine::{
    ClaimId, ClaimRequest, Completion, NewJob, Progress, Queues, Results, SweepStep, UniqueJob,
};
use alkstore::{Enqueued, Job, Policy, Result};

use crate::Postgres;
use crate::sql::{NOW, get, set_lock_timeout};
use crate::statement::{Arguments, Scope, Statement};
use ack::Acks;
pub(crate) use ack::CommitAck;
use claim::Claims;
use insert::{Extra, Inserts};
use job::{DEAD, DONE, LIVE, any_job, job};
pub(crate) use job::{JOINS_AT, WAITING};
pub(crate) use policy::{KnownQueues, complete_functions};
use watermark::Scans;

/// The statements of this mechanism.
#[derive(Debug)]
pub(crate) struct Statements {
    plain_inserts: Inserts,
    full_inserts: Inserts,
    insert_unique: Statement,
    claims: Claims,
    claims_from_starts: Claims,
    end_lapsed: Statement,
    end_overdue: Statement,
    insert_grouped: Statement,
    policies: policy::Policies,
    policy_lists: policy_lists::PolicyLists,
    results: results::Statements,
    acks: Acks,
    complete: Statement,
    extend: Statement,
    extend_all: Statement,
    next_ready: Statement,
    next_gated: Statement,
    survey: Statement,
    pub(crate) lists: list::Lists,
    release: Statement,
    cancel: Statement,
    find: Statement,
    find_unique: Statement,
    read: Statement,
    sweep: Statement,
}

impl Statements {
    pub(crate) fn new(schema: &str, channel: &str) -> Self {
        let scans = |starts| Scans { schema, starts };
        Self {
            plain_inserts: Inserts::new(schema, channel, &Extra::NONE),
            full_inserts: Inserts::new(schema, channel, &Extra::ALL),
            insert_unique: unique::insert_unique(schema, channel),
            claims: Claims::new(scans(None)),
            claims_from_starts: Claims::new(scans(Some(5))),
            end_lapsed: sweep::end_lapsed(schema, channel, false).upkeep(),
            end_overdue: sweep::end_lapsed(schema, channel, true).upkeep(),
            insert_grouped: insert::insert_grouped(schema, channel),
            policies: policy::Policies::new(schema, channel),
            policy_lists: policy_lists::PolicyLists::new(schema),
            results: results::Statements::new(schema, channel),
            acks: Acks::new(schema, channel),
            complete: complete::complete(schema, channel).upkeep(),
            extend: extend::extend(schema).upkeep(),
            extend_all: extend::extend_all(schema).upkeep(),
            next_ready: next_ready::next_ready(schema, false).upkeep(),
            next_gated: next_ready::next_ready(schema, true).upkeep(),
            survey: watermark::survey(schema).upkeep(),
            lists: list::Lists::new(schema),
            release: complete::release(schema).upkeep(),
            cancel: cancel(schema, channel),
            find: find(schema),
            find_unique: unique::find_unique(schema),
            read: read(schema),
            sweep: sweep::sweep(schema, channel),
        }
    }
}

/// Maximum number of payload bytes in one step of a sweep or a trim. A step has at least one row.
pub(crate) const MAX_BYTES_PER_STEP: i64 = 8 << 20;

/// A condition on jobs whose queue has the same hash as the queue `$2`. Most indexes begin with this
/// hash, which is compared and moved faster than a name.
///
/// Two queues can share a hash. [`IN_QUEUE`] compares the name too. It does not fit where only the
/// first row is read: the planner takes the two conditions for independent, expects hardly any row,
/// and may sort the whole queue.
const NEAR_QUEUE: &str = "hashtextextended(queue, 0) = hashtextextended($2::text COLLATE \"C\", 0)";

/// A condition on jobs of the queue `$2`.
const IN_QUEUE: &str = "hashtextextended(queue, 0) = \
     hashtextextended($2::text COLLATE \"C\", 0) AND queue = $2";

/// A condition that is true if the queue `$2` is paused.
fn is_paused(schema: &str) -> String {
    format!("EXISTS (SELECT FROM {schema}.paused_queues WHERE queue = $2)")
}

/// A condition on jobs whose claim holds at `now`.
///
/// No index fits it, so that the planner finds the job by its primary key. The plain comparison
/// fits the index of claim deadlines, and a plan from when that was empty would read every claim.
fn claim_holds(now: &str) -> String {
    format!(
        "coalesce(claim_expires_at, (-9223372036854775808)::bigint) >= {now} AND worker_id IS NOT NULL"
    )
}

fn cancel(schema: &str, channel: &str) -> Statement {
    let wait = set_lock_timeout(5);
    let jobs = format!("id = $2 AND queue = $3 AND {wait}");
    let text = unique::delete_unique(schema, channel, &jobs, "$4::text[]", false);
    Statement::waiting("cancelling a job", text)
}

fn find(schema: &str) -> Statement {
    let text = format!(
        "SELECT {DONE} FROM (SELECT * FROM {schema}.done_jobs WHERE id = $2 OFFSET 0) AS by_id
        WHERE queue = $3 AND kept_until > {NOW}
        UNION ALL SELECT {LIVE}, NULL, NULL, NULL FROM {schema}.jobs WHERE id = $2 AND queue = $3
        UNION ALL SELECT {DEAD}, NULL, NULL, NULL FROM {schema}.dead_jobs WHERE id = $2 AND queue = $3"
    );
    Statement::reading("reading a job", text)
}

fn read(schema: &str) -> Statement {
    let text = format!(
        "SELECT {LIVE} FROM {schema}.jobs WHERE id > $1 AND {IN_QUEUE} ORDER BY id LIMIT $3"
    );
    Statement::reading("reading jobs", text)
}

impl Queues for Postgres {
    async fn insert_jobs(&self, scope: Scope<'_>, jobs: &[NewJob<'_>]) -> Result<Results<i64>> {
        self.insert(scope, jobs).await
    }

    async fn insert_unique(
        &self,
        scope: Scope<'_>,
        jobs: &[UniqueJob<'_>],
    ) -> Result<Results<Enqueued>> {
        self.enqueue_unique(scope, jobs).await
    }

    async fn claim_jobs(&self, requests: &[ClaimRequest<'_>]) -> Result<Vec<Vec<Job>>> {
        self.claim(requests).await
    }

    async fn complete_claims(
        &self,
        scope: Scope<'_>,
        completions: &[Completion<'_>],
    ) -> Result<Results<bool>> {
        self.complete(scope, completions).await
    }

    async fn extend_claims(&self, claims: &[ClaimId<'_>], extend: i64) -> Result<Results<bool>> {
        self.extend(claims, extend).await
    }

    async fn next_ready(&self, queue: &str) -> Result<Option<Duration>> {
        self.find_next_ready(queue).await
    }

    async fn cancel_job(&self, queue: &str, id: i64) -> Result<bool> {
        self.cancel_job_in(Scope::AutoCommit, queue, id).await
    }

    async fn cancel_job_in(&self, scope: Scope<'_>, queue: &str, id: i64) -> Result<bool> {
        let (inner, cancel) = (self.inner(), &self.inner().statements.queue.cancel);
        let arguments = || inner.arguments().add(id).add(queue);
        let rows = self.end_jobs(scope, cancel, queue, arguments);
        Ok(!rows.await?.is_empty())
    }

    async fn find_unique(&self, scope: Scope<'_>, queue: &str, key: &str) -> Result<Option<i64>> {
        let (inner, find) = (self.inner(), &self.inner().statements.queue.find_unique);
        let arguments = || Arguments::default().add(queue).add(key);
        let rows = inner.run(scope, find, arguments).await?;
        rows.first().map(|row| get(row, "job")).transpose()
    }

    async fn find_job(&self, scope: Scope<'_>, queue: &str, id: i64) -> Result<Option<Job>> {
        let (inner, find) = (self.inner(), &self.inner().statements.queue.find);
        let arguments = || inner.arguments().add(id).add(queue);
        let rows = inner.run(scope, find, arguments).await?;
        rows.first().map(any_job).transpose()
    }

    async fn read_jobs(
        &self,
        scope: Scope<'_>,
        queue: &str,
        after: i64,
        limit: i64,
    ) -> Result<Vec<Job>> {
        let (inner, read) = (self.inner(), &self.inner().statements.queue.read);
        let arguments = || Arguments::default().add(after).add(queue).add(limit);
        let rows = inner.run(scope, read, arguments).await?;
        rows.iter().map(job).collect()
    }

    async fn sweep_jobs(&self, queue: &str) -> Result<SweepStep> {
        self.sweep(queue).await
    }

    fn has_policies(&self) -> bool {
        true
    }

    async fn set_policy(&self, queue: &str, policy: Policy) -> Result<()> {
        self.store_policy(Scope::AutoCommit, queue, policy).await
    }

    async fn read_policy(&self, queue: &str) -> Result<Policy> {
        self.stored_policy(queue).await
    }

    async fn ack_with_outputs(
        &self,
        scope: Scope<'_>,
        acks: &[Completion<'_>],
        outputs: &[Option<&[u8]>],
    ) -> Result<Results<bool>> {
        self.ack_under_policy(scope, acks, outputs).await
    }

    async fn save_progress(&self, reports: &[Progress<'_>]) -> Result<Results<bool>> {
        self.store_progress(reports).await
    }

    async fn ended_jobs(&self, queue: &str, ids: &[i64]) -> Result<Vec<i64>> {
        self.find_ended(queue, ids).await
    }
}
