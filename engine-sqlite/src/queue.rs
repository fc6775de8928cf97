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
pub(crate) mod transfer;
pub(crate) mod workflow;

use std::time::{Duration, Instant};

use alkstore::engine::{
    __claims_clean_up, BoundedClaim, CancelTarget, ClaimId, Enqueue, KeyedEnqueue,
    MAX_EXPIRED_PER_CLAIM, NewFanIn, NewSignal, NewStep, Outcome, Progress, Queues, RequeuedJob,
    Results, Rollback, RunAddress, RunEnd, RunFilter, RunIds, RunPage, SavedStep, Settlement,
    SweepStep, Topic, outlined,
};
use alkstore::{CancelOutcome, EndedMember, Enqueued, FanIn, Job, Policy, Result, Signal, Step};

use crate::Sqlite;
use crate::budget::Budget;
use crate::budget::let_others_write;
use crate::database::Time;
use crate::executor::{Executor, values};
use crate::scope::Scope;
use crate::write::Statements;
use crate::write::Statements::Several;
use claim::next_ready::next_ready;
use end::purge::sweep;
use end::{Selection, finish};
use insert::keyed::insert_keyed;
use lease::settle;
use list::{FIND, FIND_UNIQUE, IS_LIVE, READ};
use policy::set_policy;
use row::job;
use workflow::{control, saga, suspension};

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

    async fn expire_job(&self, queue: &str, id: i64) -> Result<()> {
        let run = async |conn: &mut Executor<'_>, time, wakes: &mut _| {
            end::finish(conn, time, queue, end::Selection::Expired(id), wakes).await
        };
        let ended = self.database().write_with_wakes(
            Scope::AutoCommit,
            Several,
            "marking an expired job as dead",
            run,
        );
        ended.await.map(drop)
    }

    fn has_policies(&self) -> bool {
        true
    }

    fn has_group_rates(&self) -> bool {
        true
    }

    async fn set_policy(&self, queue: &str, policy: Policy) -> Result<()> {
        let set = async |conn: &mut Executor<'_>, _| set_policy(conn, queue, policy).await;
        self.database()
            .write_and_wake("setting a policy", set, |(), wake| {
                wake(Topic::queue(queue))
            })
            .await
    }

    async fn read_policy(&self, queue: &str) -> Result<Policy> {
        let read = async |conn: &mut Executor<'_>, _| policy::Limiter::read(conn, queue).await;
        Ok(self.database().read("reading a policy", read).await?.policy)
    }

    async fn shift_rate(&self, queue: &str, by_us: i64) -> Result<()> {
        let shift = async |conn: &mut Executor<'_>, _| {
            conn.execute(claim::rates::SHIFT, &values![queue, by_us])
                .await?;
            conn.update(policy::SHIFT_RATE, &values![queue, by_us])
                .await
        };
        self.database()
            .write("adjusting a rate limit", shift)
            .await
            .map(drop)
    }

    async fn save_progress(&self, reports: &[Progress<'_>]) -> Result<Results<bool>> {
        let save = async |conn: &mut Executor<'_>, now| {
            lease::save_progress(conn, self.database().time(now), reports).await
        };
        self.database().write("saving progress", save).await
    }

    async fn ended_jobs(&self, queue: &str, ids: &[i64]) -> Result<Vec<i64>> {
        let read = async |conn: &mut Executor<'_>, now: i64| {
            let mut ended = Vec::new();
            for id in ids {
                if conn
                    .first::<i64>(IS_LIVE, &values![*id, queue, now])
                    .await?
                    .is_none()
                {
                    ended.push(*id);
                }
            }
            Ok(ended)
        };
        self.database().read("reading jobs", read).await
    }

    fn has_fan_ins(&self) -> bool {
        true
    }

    async fn enqueue_fan_in(&self, scope: Scope<'_>, new: &NewFanIn<'_>) -> Result<Vec<i64>> {
        let insert = async |conn: &mut Executor<'_>, now| fan_in::enqueue(conn, now, new).await;
        let changed = |_: &_, wake: &mut dyn FnMut(Topic<'_>)| {
            wake(Topic::queue(new.member_queue));
            wake(Topic::queue(new.follow_up.queue));
        };
        self.database()
            .write_in(scope, Several, "enqueueing", insert, changed)
            .await
    }

    async fn find_fan_in(&self, scope: Scope<'_>, id: i64) -> Result<Option<FanIn>> {
        let read = async |conn: &mut Executor<'_>, _| {
            conn.row(fan_in::FIND, &values![id], fan_in::from_row).await
        };
        self.database()
            .read_in(scope, "reading a fan-in", read)
            .await
    }

    async fn list_fan_ins(&self, after: i64, limit: i64) -> Result<Vec<FanIn>> {
        let read = async |conn: &mut Executor<'_>, _| {
            conn.rows(fan_in::LIST, &values![after, limit], fan_in::from_row)
                .await
        };
        self.database().read("listing fan-ins", read).await
    }

    async fn list_ended_members(
        &self,
        scope: Scope<'_>,
        id: i64,
        after: i64,
        limit: i64,
    ) -> Result<Vec<EndedMember>> {
        let read =
            async |conn: &mut Executor<'_>, _| fan_in::ended_members(conn, id, after, limit).await;
        self.database()
            .read_in(scope, "reading a fan-in", read)
            .await
    }

    async fn cancel_members(&self, scope: Scope<'_>, fan_in: &FanIn) -> Result<Vec<i64>> {
        let run = async |conn: &mut Executor<'_>, time, wakes: &mut _| {
            let ids = conn
                .rows(fan_in::DELETABLE_MEMBERS, &values![fan_in.id], |row| {
                    row.get(0)
                })
                .await?;
            finish(
                conn,
                time,
                &fan_in.member_queue,
                Selection::Members(fan_in.id),
                wakes,
            )
            .await?;
            Ok(ids)
        };
        self.database()
            .write_with_wakes(scope, Several, "cancelling", run)
            .await
    }

    fn has_runs(&self) -> bool {
        true
    }

    async fn begin_run(&self, claim: &ClaimId<'_>) -> Result<bool> {
        let begin = async |conn: &mut Executor<'_>, time, _: &mut _| {
            workflow::begin(conn, time, claim).await
        };
        self.database()
            .write_with_wakes(
                Scope::AutoCommit,
                Statements::One,
                "starting a workflow",
                begin,
            )
            .await
    }

    async fn save_step(&self, scope: Scope<'_>, step: &NewStep<'_>) -> Result<SavedStep> {
        let save =
            async |conn: &mut Executor<'_>, time, _: &mut _| workflow::save(conn, time, step).await;
        let statements = workflow::statements(&scope, step);
        self.database()
            .write_with_wakes(scope, statements, "saving a step", save)
            .await
    }

    async fn suspend_run(&self, claim: &ClaimId<'_>, number: i64) -> Result<bool> {
        let suspend = async |conn: &mut Executor<'_>, time, wakes: &mut _| {
            suspension::suspend(conn, time, claim, number, wakes).await
        };
        self.database()
            .write_with_wakes(Scope::AutoCommit, Several, "suspending a workflow", suspend)
            .await
    }

    async fn send_signal(&self, scope: Scope<'_>, signal: &NewSignal<'_>) -> Result<bool> {
        let send = async |conn: &mut Executor<'_>, time: Time, wakes: &mut _| {
            workflow::signal(conn, time.now, signal, wakes).await
        };
        self.database()
            .write_with_wakes(scope, Several, "sending a signal", send)
            .await
    }

    async fn requeue_run(&self, scope: Scope<'_>, run_id: i64, job: i64) -> Result<()> {
        let requeue = async |conn: &mut Executor<'_>, _, _: &mut _| {
            workflow::requeue(conn, run_id, job).await
        };
        self.database()
            .write_with_wakes(scope, Several, "enqueueing", requeue)
            .await
    }

    async fn list_steps(&self, page: RunPage) -> Result<Vec<Step>> {
        let read = async |conn: &mut Executor<'_>, _| workflow::steps(conn, page).await;
        self.database().read("reading steps", read).await
    }

    async fn list_signals(&self, page: RunPage) -> Result<Vec<Signal>> {
        let read = async |conn: &mut Executor<'_>, _| workflow::signals(conn, page).await;
        self.database().read("reading signals", read).await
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
        let locate =
            async |conn: &mut Executor<'_>, now| control::locate(conn, now, queue, address).await;
        self.database()
            .read_in(scope, "finding a workflow", locate)
            .await
    }

    async fn record_requeues(&self, scope: Scope<'_>, jobs: &[RequeuedJob<'_>]) -> Result<()> {
        if jobs.is_empty() {
            return Ok(());
        }
        let record = async |conn: &mut Executor<'_>, _, _: &mut _| {
            workflow::record_requeues(conn, jobs).await
        };
        self.database()
            .write_with_wakes(scope, Several, "enqueueing", record)
            .await
    }

    async fn request_cancel(
        &self,
        scope: Scope<'_>,
        target: CancelTarget<'_>,
    ) -> Result<CancelOutcome> {
        let request = async |conn: &mut Executor<'_>, time, wakes: &mut _| {
            control::request_cancel(conn, time, target, wakes).await
        };
        self.database()
            .write_with_wakes(scope, Several, "cancelling", request)
            .await
    }

    async fn end_run(&self, claim: &ClaimId<'_>, end: RunEnd<'_>) -> Result<bool> {
        let run = async |conn: &mut Executor<'_>, time, wakes: &mut _| {
            control::end(conn, time, claim, end, wakes).await
        };
        self.database()
            .write_with_wakes(Scope::AutoCommit, Several, "ending a claim", run)
            .await
    }

    async fn count_signals(&self, run_ids: &[i64]) -> Result<Vec<u64>> {
        let count = async |conn: &mut Executor<'_>, _| workflow::count_signals(conn, run_ids).await;
        self.database().read("reading signals", count).await
    }

    fn has_long_retries(&self) -> bool {
        true
    }

    fn has_sagas(&self) -> bool {
        true
    }

    async fn outline_run(&self, scope: Scope<'_>, run_id: i64) -> Result<Vec<Step>> {
        let read = async |conn: &mut Executor<'_>, _| saga::outline(conn, run_id).await;
        self.database().read_in(scope, "reading steps", read).await
    }

    async fn find_runs(&self, scope: Scope<'_>, filter: RunFilter<'_>) -> Result<Vec<i64>> {
        let find = async |conn: &mut Executor<'_>, now| saga::find(conn, now, filter).await;
        self.database()
            .read_in(scope, "finding a workflow", find)
            .await
    }

    async fn roll_back_run(&self, scope: Scope<'_>, rollback: &Rollback<'_>) -> Result<()> {
        let run = async |conn: &mut Executor<'_>, time, wakes: &mut _| {
            saga::roll_back(conn, time, rollback, wakes).await
        };
        self.database()
            .write_with_wakes(scope, Several, "rolling back a workflow", run)
            .await
    }

    async fn drop_rerun(&self, scope: Scope<'_>, queue: &str, key: &str) -> Result<()> {
        let run = async |conn: &mut Executor<'_>, _, _: &mut _| {
            conn.execute(saga::DROP_RERUN, &values![queue, key])
                .await
                .map(drop)
        };
        self.database()
            .write_with_wakes(scope, Statements::One, "cancelling", run)
            .await
    }

    fn apply_statement(&self) -> Option<String> {
        Some(crate::APPLY.to_owned())
    }
}
