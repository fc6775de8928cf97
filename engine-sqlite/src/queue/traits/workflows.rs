//! The `Workflows` implementation.

use std::time::Instant;

use crate::read::LISTING;
use alkstore::engine::{
    CancelTarget, ClaimId, ForgetSteps, NewSignal, NewStep, RequeuedJob, Rollback, RunAddress,
    RunEnd, RunFilter, RunIds, RunPage, SavedStep, SuspendedPage, Workflows,
};
use alkstore::{CancelOutcome, Error, Job, Result, RunNowOutcome, Signal, Step, UnexpectedSignal};

use crate::Sqlite;
use crate::budget::let_others_write;
use crate::database::Time;
use crate::executor::{Executor, values};
use crate::queue::workflow::{control, saga, suspension, waits};
use crate::queue::{fan_in, repair, workflow};
use crate::scope::Scope;
use crate::system::has_no_file_handles;
use crate::write::Statements;
use crate::write::Statements::Several;

impl Workflows for Sqlite {
    fn has_runs(&self) -> bool {
        true
    }

    async fn step_key_salt(&self) -> Result<Option<i64>> {
        const SALT: &str = "SELECT value FROM __alkstore_meta WHERE key = 'step_key_salt'";
        // Only storing a salt sets this version, and an import that removes one leaves a note.
        const LOST: &str = "SELECT value FROM __alkstore_meta WHERE key = 'schema_version' AND value >= 23
            AND NOT EXISTS (SELECT 1 FROM __alkstore_meta WHERE key IN ('step_key_salt', 'no_step_key_salt'))";
        let read = async |conn: &mut Executor<'_>, _| {
            let salt = conn.first(SALT, &[]).await?;
            let is_lost = salt.is_none() && conn.first::<i64>(LOST, &[]).await?.is_some();
            Ok((salt, is_lost))
        };
        let (database, operation) = (self.database(), "reading the step key salt");
        let (salt, is_lost) = match database.read(operation, read).await {
            // A worker that can't open a read connection can still run jobs on the writer's.
            Err(_) if has_no_file_handles() => {
                database.write_and_wake(operation, read, |_, _| {}).await?
            }
            result => result?,
        };
        if is_lost {
            return Err(Error::database(
                "running workflows could get other step keys",
                "the row step_key_salt is missing from __alkstore_meta: restore it from a backup",
            ));
        }
        Ok(salt)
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

    async fn count_signals(&self, scope: Scope<'_>, run_ids: &[i64]) -> Result<Vec<u64>> {
        let count = async |conn: &mut Executor<'_>, _| workflow::count_signals(conn, run_ids).await;
        self.database()
            .read_in(scope, "reading signals", count)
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

    async fn find_queue_of(&self, id: i64) -> Result<Option<String>> {
        let find = async |conn: &mut Executor<'_>, now: i64| {
            conn.first(control::FIND_QUEUE, &values![id, now]).await
        };
        self.database().read("finding a workflow", find).await
    }

    async fn requeue_run(&self, scope: Scope<'_>, run_id: i64, job: i64) -> Result<()> {
        let requeue = async |conn: &mut Executor<'_>, _, _: &mut _| {
            workflow::requeue(conn, run_id, job).await
        };
        self.database()
            .write_with_wakes(scope, Several, "enqueueing", requeue)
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

    async fn run_job_now(&self, queue: &str, id: i64) -> Result<RunNowOutcome> {
        let run = async |conn: &mut Executor<'_>, time: Time, wakes: &mut _| {
            repair::run_now(conn, time.now, queue, id, wakes).await
        };
        self.database()
            .write_with_wakes(
                Scope::AutoCommit,
                Statements::Several,
                "ending a delay",
                run,
            )
            .await
    }

    async fn run_unchanged_now(&self, queue: &str, jobs: &[Job]) -> Result<Vec<i64>> {
        let started = Instant::now();
        let run = async |conn: &mut Executor<'_>, time: Time, wakes: &mut _| {
            repair::run_unchanged_now(conn, time.now, queue, jobs, wakes).await
        };
        let ids = self
            .database()
            .write_with_wakes(Scope::AutoCommit, Statements::Several, "ending delays", run)
            .await?;
        let_others_write(started).await;
        Ok(ids)
    }

    async fn cancel_unchanged(&self, queue: &str, jobs: &[Job]) -> Result<Vec<i64>> {
        let started = Instant::now();
        let run = async |conn: &mut Executor<'_>, time, wakes: &mut _| {
            repair::cancel_unchanged(conn, time, queue, jobs, wakes).await
        };
        let ids = self
            .database()
            .write_with_wakes(Scope::AutoCommit, Statements::Several, "cancelling", run)
            .await?;
        let_others_write(started).await;
        Ok(ids)
    }

    async fn forget_steps(&self, scope: Scope<'_>, steps: ForgetSteps<'_>) -> Result<()> {
        let run = async |conn: &mut Executor<'_>, time: Time, wakes: &mut _| {
            repair::forget_steps(conn, time.now, steps, wakes).await
        };
        self.database()
            .write_with_wakes(scope, Statements::Several, "restarting a workflow", run)
            .await
    }

    async fn list_suspended(&self, page: SuspendedPage<'_>) -> Result<Vec<(Job, i64)>> {
        let list = async |conn: &mut Executor<'_>, now| waits::list(conn, now, page).await;
        self.database().read(LISTING, list).await
    }

    async fn find_waits(&self, run_ids: &[i64]) -> Result<Vec<Step>> {
        let find = async |conn: &mut Executor<'_>, _| waits::find(conn, run_ids).await;
        self.database().read("reading steps", find).await
    }

    async fn list_unexpected_signals(
        &self,
        min_age_s: i64,
        limit: i64,
    ) -> Result<Vec<UnexpectedSignal>> {
        let list = async |conn: &mut Executor<'_>, now: i64| {
            waits::unexpected_signals(conn, now.saturating_sub(min_age_s), limit).await
        };
        self.database().read("reading signals", list).await
    }

    async fn list_live_members(&self, fan_in: i64, limit: i64) -> Result<Vec<i64>> {
        let values = values![fan_in, limit];
        let list = async |conn: &mut Executor<'_>, _| {
            conn.rows(fan_in::FIRST_LIVE_MEMBERS, &values, |row| row.get(0))
                .await
        };
        self.database().read("reading a fan-in", list).await
    }
}
