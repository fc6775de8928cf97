//! The `Queues` implementation. Submodules hold the SQL for each stage of a job's life. Start with
//! [`row`], which explains how jobs are stored.

mod claim;
mod end;
mod errors;
pub(crate) mod fan_in;
pub(crate) mod history;
mod insert;
pub(crate) mod lease;
pub(crate) mod list;
pub(crate) mod policy;
pub(crate) mod repair;
pub(crate) mod row;
#[cfg(test)]
mod tests;
mod traits;
pub(crate) mod transfer;
pub(crate) mod workflow;

use std::time::{Duration, Instant};

use alkstore::engine::{
    __claims_clean_up, BoundedClaim, ClaimId, Enqueue, KeyedEnqueue, MAX_EXPIRED_PER_CLAIM,
    Outcome, Queues, Results, Settlement, SweepStep, Topic, outlined,
};
use alkstore::{Enqueued, Job, Result};

use crate::Sqlite;
use crate::budget::Budget;
use crate::budget::let_others_write;
use crate::executor::{Executor, values};
use crate::scope::Scope;
use crate::write::Statements;
use crate::write::Statements::Several;
use claim::next_ready::next_ready;
use end::purge::sweep;
use end::{Selection, finish};
use insert::keyed::insert_keyed;
use lease::settle;
use list::{FIND, FIND_UNIQUE, READ};
use row::job;

pub(crate) use claim::claim;
pub(crate) use end::purge::take_dead;
pub(crate) use insert::insert;

impl Queues for Sqlite {
    async fn enqueue_jobs(&self, scope: Scope<'_>, jobs: &[Enqueue<'_>]) -> Result<Results<i64>> {
        if jobs.is_empty() {
            return Ok(Results::new());
        }
        let insert = async |conn: &mut Executor<'_>, now| insert(conn, now, jobs).await;
        let changed = |_: &_, wake: &mut dyn FnMut(Topic<'_>)| {
            for same_queue in jobs.chunk_by(|one, next| one.queue == next.queue) {
                wake(Topic::queue(same_queue[0].queue));
            }
        };
        // A grouped job needs an extra statement to insert its group check. Only the first job
        // matters, because two jobs already count as several statements.
        let statements = Statements::for_items(jobs.len() + usize::from(jobs[0].group.is_some()));
        self.database()
            .write_in(scope, statements, "enqueueing", insert, changed)
            .await
    }

    async fn enqueue_keyed(
        &self,
        scope: Scope<'_>,
        jobs: &[KeyedEnqueue<'_>],
    ) -> Result<Results<Enqueued>> {
        if jobs.is_empty() {
            return Ok(Results::new());
        }
        let run = async |conn: &mut Executor<'_>, time, wakes: &mut _| {
            insert_keyed(conn, time, jobs, wakes).await
        };
        self.database()
            .write_with_wakes(scope, Several, "enqueueing", run)
            .await
    }

    async fn claim_bounded(&self, claims: &[BoundedClaim<'_>]) -> Result<Vec<Vec<Job>>> {
        if claims.is_empty() {
            return Ok(Vec::new());
        }
        let run = async |conn: &mut Executor<'_>, time, wakes: &mut _| {
            claim(conn, time, claims, wakes).await
        };
        self.database()
            .write_with_wakes(Scope::AutoCommit, Several, "claiming", run)
            .await
    }

    async fn settle_claims(
        &self,
        scope: Scope<'_>,
        ends: &[Settlement<'_>],
    ) -> Result<Results<bool>> {
        if ends.is_empty() {
            return Ok(Results::new());
        }
        let database = self.database();
        let operation = "ending a claim";
        if let [ack] = ends
            && ack.is_only_grouped
            && ack.outcome == Outcome::Done
            && let Scope::InTx(connection) = scope
        {
            database.check_wal_for_tx();
            let time = database.time(database.now());
            let acked = outlined(end::grouped::ack(connection, time, ack)).await;
            return acked.map_err(|failure| failure.into_tx_error(operation));
        }
        let run = async |conn: &mut Executor<'_>, time, wakes: &mut _| {
            settle(conn, time, ends, wakes).await
        };
        database
            .write_with_wakes(scope, lease::statements(ends), operation, run)
            .await
    }

    async fn extend_claims(&self, claims: &[ClaimId<'_>], extend: i64) -> Result<Results<bool>> {
        if claims.is_empty() {
            return Ok(Results::new());
        }
        let extend = async |conn: &mut Executor<'_>, now| {
            lease::extend(conn, self.database().time(now), claims, extend).await
        };
        self.database()
            .write_renewal("extending claims", extend)
            .await
    }

    async fn try_extend_claims(
        &self,
        claims: &[ClaimId<'_>],
        extend: i64,
    ) -> Result<Results<Option<bool>>> {
        let extend = async |conn: &mut Executor<'_>, now| {
            lease::extend(conn, self.database().time(now), claims, extend).await
        };
        let extended = self.database().write_heartbeat("extending claims", extend);
        Ok(extended.await?.into_iter().map(Some).collect())
    }

    async fn refund_attempt(&self, claim: &ClaimId<'_>) -> Result<bool> {
        let refund = async |conn: &mut Executor<'_>, now| {
            let values = lease::claim_values(claim, self.database().time(now));
            conn.update(lease::REFUND, &values).await
        };
        self.database()
            .write_renewal("refunding an attempt", refund)
            .await
    }

    async fn next_ready(&self, queue: &str) -> Result<Option<Duration>> {
        let instant = || self.database().settings.instant();
        let next = async |conn: &mut Executor<'_>, _| next_ready(conn, instant(), queue).await;
        let operation = "reading the time of the next job";
        self.database().read(operation, next).await
    }

    async fn empty_queues(&self, queues: &[&str]) -> Result<Vec<String>> {
        let names = serde_json::Value::from(queues).to_string();
        let read = async |conn: &mut Executor<'_>, _| {
            conn.rows(list::EMPTY, &values![names.as_str()], |row| row.get(0))
                .await
        };
        self.database().read("reading queues", read).await
    }

    async fn cancel_job(&self, queue: &str, id: i64) -> Result<bool> {
        self.cancel_job_in(Scope::AutoCommit, queue, id).await
    }

    async fn cancel_job_in(&self, scope: Scope<'_>, queue: &str, id: i64) -> Result<bool> {
        let run = async |conn: &mut Executor<'_>, time, wakes: &mut _| {
            finish(conn, time, queue, Selection::Cancelled(id), wakes).await
        };
        let cancelled = self
            .database()
            .write_with_wakes(scope, Several, "cancelling", run);
        Ok(cancelled.await? > 0)
    }

    async fn find_unique(&self, scope: Scope<'_>, queue: &str, key: &str) -> Result<Option<i64>> {
        self.database()
            .read_in(scope, "reading a unique key", async |conn, _| {
                conn.first(FIND_UNIQUE, &values![queue, key]).await
            })
            .await
    }

    async fn find_job(&self, scope: Scope<'_>, queue: &str, id: i64) -> Result<Option<Job>> {
        self.database()
            .read_in(scope, "reading a job", async |conn, now| {
                conn.row(FIND, &values![id, queue, now], job).await
            })
            .await
    }

    async fn read_jobs(
        &self,
        scope: Scope<'_>,
        queue: &str,
        after: i64,
        limit: i64,
    ) -> Result<Vec<Job>> {
        self.database()
            .read_in(scope, "reading jobs", async |conn, _| {
                conn.rows(READ, &values![queue, after, limit], job).await
            })
            .await
    }

    async fn sweep_jobs(&self, queue: &str) -> Result<SweepStep> {
        let started = Instant::now();
        let run = async |conn: &mut Executor<'_>, time, wakes: &mut _| {
            sweep(conn, time, queue, wakes).await
        };
        let step = self
            .database()
            .write_with_wakes(Scope::AutoCommit, Several, "sweeping", run)
            .await?;
        if step.more {
            let_others_write(started).await;
        } else {
            let has_claims = outlined(__claims_clean_up(self, queue)).await?;
            outlined(end::empty_groups::forget(
                self.database(),
                queue,
                has_claims,
            ))
            .await?;
        }
        Ok(step)
    }

    async fn clear_expired(&self, queue: &str) -> Result<Option<Duration>> {
        let database = self.database();
        let operation = "marking expired jobs as dead";
        // Check first, so that finding nothing doesn't take the write lock.
        let check =
            async |conn: &mut Executor<'_>, now| claim::until_expiry(conn, queue, now).await;
        let next = database.read(operation, check).await?;
        if next != Some(Duration::ZERO) {
            return Ok(next);
        }
        let started = Instant::now();
        let run = async |conn: &mut Executor<'_>, time, wakes: &mut _| {
            let budget = &mut Budget::new(MAX_EXPIRED_PER_CLAIM);
            let unleased = end::Selection::Overdue(&end::UNLEASED_EXPIRED, budget);
            end::finish(conn, time, queue, unleased, wakes).await
        };
        database
            .write_with_wakes(Scope::AutoCommit, Several, operation, run)
            .await?;
        let_others_write(started).await;
        Ok(next)
    }

    fn apply_statement(&self) -> Option<String> {
        Some(crate::APPLY.to_owned())
    }
}
