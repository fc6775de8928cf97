//! Workflows that overlap transactions whose commits are held, and their effects on other queues.
//!
//! The matrix holds the commit of the signal. Here it is the other side: its statement runs in a
//! transaction of the test.

mod races;
mod repack;

use std::sync::Arc;

use alkstore::testing::Clock;
use alkstore::worker::Worker;
use alkstore::{
    DAY, JobHandle, OnConflict, Policy, SECOND, SignalOutcome, StopToken, Store, Tx, TypedQueue,
};
use alkstore_contract_tests::postgres_server::{Database, Mode, Proxy, skip};
use alkstore_postgres::{Postgres, PostgresOptions};
use sqlx::{AssertSqlSafe, Executor as _};
use tokio::sync::Barrier;

use crate::support::{Role, database, open, open_with, queue, soon, within};

const LEFT: &str =
    "SELECT (SELECT count(*) FROM alkstore.steps) + (SELECT count(*) FROM alkstore.signals)
    + (SELECT count(*) FROM alkstore.group_checks)";

struct Runs {
    store: Store<Postgres>,
    queue: TypedQueue<Postgres, ()>,
    database: Database<'static>,
}

impl Runs {
    async fn new() -> Self {
        let database = database();
        let store = open(&database).await;
        let queue = queue(&store, "runs").typed();
        Self {
            store,
            queue,
            database,
        }
    }

    /// Its handler waits for a signal, and fails without one.
    fn worker(&self) -> Worker<Postgres, ()> {
        let worker = self.store.worker("w", ());
        worker.handle(self.queue.slots(1), async |mut run, ()| {
            run.signal::<()>("paid", DAY)
                .await?
                .ok_or("timed out".into())
        })
    }

    /// Returns a claim whose wait is stored, with this timeout.
    async fn waiting(&self, timeout_s: i64) -> JobHandle<Postgres> {
        self.queue.job(&()).send().await.unwrap();
        let job = self.queue.claim_one("w").await.unwrap().unwrap();
        self.database.sql(&call(
            "save_step",
            &job,
            &format!("1, 'paid', 'signal', NULL, {timeout_s}, NULL, true"),
        ));
        job
    }

    async fn held(&self, sql: &str) -> Tx<Postgres> {
        let mut tx = self.store.begin_tx().await.unwrap();
        tx.connection().execute(AssertSqlSafe(sql)).await.unwrap();
        tx
    }

    async fn pay(&self, id: i64) {
        let workflow = self.queue.workflow(id);
        let outcome = workflow.signal_untyped("paid", &()).await.unwrap();
        assert_eq!(outcome, SignalOutcome::Live);
    }

    /// Sends a signal and claims. Neither waits, and no job is ready.
    async fn signal_and_claim(&self, id: i64) {
        soon(self.pay(id)).await;
        self.claim_nothing().await;
    }

    async fn claim_nothing(&self) {
        assert!(soon(self.queue.claim_one("w")).await.unwrap().is_none());
    }
}

fn call(function: &str, job: &JobHandle<Postgres>, rest: &str) -> String {
    let (id, claims) = (job.id, job.claims);
    format!(
        "SELECT alkstore.{function}(floor(extract(epoch FROM now()))::bigint, 'runs', {id}, {claims}, {rest})"
    )
}

#[tokio::test]
async fn a_signal_before_the_commit_of_the_suspension_resumes_the_run() {
    let runs = Runs::new().await;
    let job = runs.waiting(86_400).await;
    let suspension = runs.held(&call("suspend_run", &job, "1")).await;
    runs.signal_and_claim(job.id).await;
    suspension.commit().await.unwrap();
    assert_eq!(runs.worker().drain_now().await.unwrap().done, 1);
    assert_eq!(runs.database.sql(LEFT), "0");
}

#[tokio::test]
async fn a_signal_before_the_commit_of_the_timeout_stays_unconsumed() {
    let runs = Runs::new().await;
    let job = runs.waiting(86_400).await;
    runs.database.sql("UPDATE alkstore.steps SET deadline = 0");
    let timeout = runs
        .held(&call(
            "save_step",
            &job,
            "1, 'paid', 'signal', NULL, 0, NULL, true",
        ))
        .await;
    runs.signal_and_claim(job.id).await;
    timeout.commit().await.unwrap();
    let stored = job.job().clone();
    assert!(job.release().await.unwrap());
    let drained = runs.worker().drain_now().await.unwrap();
    assert_eq!(drained.failures[0].error, "timed out");
    assert_eq!(runs.store.signals(&stored).await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_signal_before_the_commit_of_the_end_leaves_nothing() {
    let runs = Runs::new().await;
    for level in ["READ COMMITTED", "REPEATABLE READ"] {
        let job = runs.waiting(86_400).await;
        let mut end = runs
            .held(&format!(
                "SET TRANSACTION ISOLATION LEVEL {level}; SELECT 1"
            ))
            .await;
        // A claim has seen this one, which the snapshot does not.
        runs.signal_and_claim(job.id).await;
        assert!(end.ack_tx(&job).await.unwrap());
        runs.signal_and_claim(job.id).await;
        end.commit().await.unwrap();
        runs.claim_nothing().await;
        assert_eq!(runs.database.sql(LEFT), "0", "{level}");
    }
}

/// A step that is saved holds its claim until its commit, so that no second worker starts without it.
#[tokio::test]
async fn no_second_worker_passes_a_step_that_commits() {
    let runs = Runs::new().await;
    let job = runs.waiting(86_400).await;
    runs.database
        .sql("UPDATE alkstore.jobs SET visibility_timeout_s = 1");
    // Connect first, because that can take longer than the short lease.
    let mut step = runs.held("SELECT").await;
    assert!(job.heartbeat(1).await.unwrap());
    let save = call(
        "save_step",
        &job,
        "2, 'book', 'step', '7', NULL, NULL, true",
    );
    step.connection()
        .execute(AssertSqlSafe(save))
        .await
        .unwrap();
    tokio::time::sleep(2 * SECOND).await;
    runs.claim_nothing().await;
    step.commit().await.unwrap();
    let second = runs.queue.claim_one("w").await.unwrap().unwrap();
    assert_eq!(runs.store.steps(&second).await.unwrap()[1].name, "book");
    let late = runs.database.sql(&call(
        "save_step",
        &job,
        "3, 'late', 'step', '7', NULL, NULL, true",
    ));
    assert_eq!(late, "(lost,,)");
}

/// The job is locked for almost all of the time, so that heartbeats skip it.
#[tokio::test]
async fn steps_with_slow_commits_keep_their_lease() {
    let runs = Runs::new().await;
    runs.database.sql(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep_until(statement_timestamp() + ''300 ms''); RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER slow AFTER INSERT ON alkstore.steps INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION slow()",
    );
    let jobs = runs.queue.each(&[(); 3]).max_attempts(1);
    jobs.send().await.unwrap();
    runs.database
        .sql("UPDATE alkstore.jobs SET visibility_timeout_s = 6");
    let worker = runs.store.worker("w", ());
    let worker = worker.handle(runs.queue.slots(3), async |run, ()| {
        for number in 0..30 {
            run.step(&number.to_string(), async || Ok(())).await?;
        }
        Ok(())
    });
    // After the first lease, a heartbeat fails.
    let stall = async {
        tokio::time::sleep(6 * SECOND).await;
        let lock = runs.held("LOCK alkstore.jobs").await;
        tokio::time::sleep(SECOND + SECOND / 2).await;
        lock.rollback().await.unwrap();
    };
    let drained = tokio::join!(worker.drain_now(), stall).0.unwrap();
    assert_eq!((drained.done, drained.lost), (3, 0));
}

/// The commit of a step takes almost all of the lease, and then the worker loses the server.
#[tokio::test]
async fn a_slow_commit_does_not_lengthen_the_lease() {
    let runs = Runs::new().await;
    if !runs.database.server().is_own() {
        return skip("the server is external");
    }
    runs.queue.job(&()).send().await.unwrap();
    runs.database.sql(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(7.5); RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER slow AFTER INSERT ON alkstore.steps INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION slow();
        UPDATE alkstore.jobs SET visibility_timeout_s = 8",
    );
    let proxy = Arc::new(Proxy::to(runs.database.server().address()));
    let (port, name) = (proxy.port(), runs.database.name());
    let url = format!("postgres://postgres@127.0.0.1:{port}/{name}");
    let far = Store::<Postgres>::open(&url).await.unwrap();
    let (stepped, cancelled) = (StopToken::new(), StopToken::new());
    let worker = far.worker("far", (stepped.clone(), cancelled.clone()));
    let worker = worker.handle(
        queue(&far, "runs").typed().slots(1),
        async move |run, ()| {
            run.step_tx("slow", async |_: &mut Tx<Postgres>| Ok(()))
                .await?;
            proxy.set(Mode::Cut);
            run.state.0.cancel();
            run.cancel.cancelled().await;
            run.state.1.cancel();
            Ok(())
        },
    );
    let working = tokio::spawn(worker.run(StopToken::new()));
    soon(stepped.cancelled()).await;
    while runs.queue.claim_one("near").await.unwrap().is_none() {
        tokio::time::sleep(SECOND / 20).await;
    }
    within(SECOND + SECOND / 2, cancelled.cancelled()).await;
    working.abort();
}

/// The write that finds it out is part of the commit.
#[tokio::test]
async fn a_lost_claim_is_named_as_such() {
    let runs = Runs::new().await;
    runs.queue.job(&()).send().await.unwrap();
    let worker = runs.store.worker("w", runs.queue.clone());
    let worker = worker.handle(runs.queue.slots(1), async |run, ()| {
        let cancel = async |_: &mut Tx<Postgres>| Ok(run.state.cancel(run.id).await?);
        run.step_tx("book", cancel).await.map(drop)
    });
    let drained = worker.drain_now().await.unwrap();
    let error = &drained.failures[0].error;
    assert!(
        error.ends_with("its lease lapsed, or the job was cancelled"),
        "{error}"
    );
}

/// A request holds one of the jobs, until the steps of all others are stored.
#[tokio::test]
async fn steps_share_commits_and_pass_a_locked_job() {
    let runs = Runs::new().await;
    let ids = runs.queue.each(&[(); 16]).send().await.unwrap();
    let (barrier, go_on) = (Arc::new(Barrier::new(17)), StopToken::new());
    let worker = runs
        .store
        .worker("w", (Arc::clone(&barrier), go_on.clone()));
    let worker = worker.handle(runs.queue.slots(16), async |mut run, ()| {
        run.step("first", async || Ok(())).await?;
        run.state.0.wait().await;
        run.state.1.cancelled().await;
        for number in 0..10 {
            run.step(&number.to_string(), async || Ok(())).await?;
        }
        run.sleep("pause", DAY).await
    });
    let request = async {
        barrier.wait().await;
        let mut tx = runs.store.begin_tx().await.unwrap();
        assert!(runs.queue.cancel_tx(&mut tx, ids[3]).await.unwrap());
        go_on.cancel();
        let count = "SELECT count(*) FROM alkstore.steps WHERE kind = 'sleep'";
        let others = async {
            while sqlx::query_scalar::<_, i64>(count)
                .fetch_one(tx.connection())
                .await
                .unwrap()
                < 15
            {
                tokio::time::sleep(SECOND / 50).await;
            }
        };
        soon(others).await;
        tx.rollback().await.unwrap();
    };
    let (drained, ()) = tokio::join!(worker.drain_now(), request);
    assert_eq!(drained.unwrap().snoozed, 16);
    let commits =
        "SELECT count(DISTINCT xmin::text) FROM alkstore.steps WHERE number BETWEEN 2 AND 11";
    let commits: u32 = runs.database.sql(commits).parse().unwrap();
    assert!(commits < 120, "160 steps took {commits} commits");
}

#[tokio::test]
async fn a_run_that_is_kept_as_done_keeps_its_steps_under_immediate_constraints() {
    let runs = Runs::new().await;
    let policy = Policy::default().keep_done(DAY);
    runs.queue.set_policy(policy).await.unwrap();
    let job = runs.waiting(86_400).await;
    let mut tx = runs.held("SET CONSTRAINTS ALL IMMEDIATE").await;
    assert!(tx.ack_tx(&job).await.unwrap());
    tx.commit().await.unwrap();
    let done = runs.queue.get_job(job.id).await.unwrap().unwrap();
    assert_eq!(runs.store.steps(&done).await.unwrap().len(), 1);
}

/// A request holds the job and waits for a row of the step. The step gives way, and the job keeps its attempt.
#[tokio::test]
async fn a_step_gives_way_to_a_request_that_has_its_job() {
    let runs = Runs::new().await;
    runs.database.sql("CREATE TABLE stock AS SELECT 1 AS items");
    let id = runs.queue.job(&()).max_attempts(1).send().await.unwrap();
    let (has_row, has_job) = (StopToken::new(), StopToken::new());
    let worker = runs.store.worker("w", (has_row.clone(), has_job.clone()));
    let worker = worker.handle(runs.queue.slots(1), async |run, ()| {
        run.step_tx("reserve", async |tx: &mut Tx<Postgres>| {
            tx.connection()
                .execute("UPDATE stock SET items = 0")
                .await?;
            run.state.0.cancel();
            run.state.1.cancelled().await;
            Ok(())
        })
        .await
    });
    let request = async {
        has_row.cancelled().await;
        let mut tx = runs.store.begin_tx().await.unwrap();
        assert!(runs.queue.cancel_tx(&mut tx, id).await.unwrap());
        has_job.cancel();
        tx.connection()
            .execute("UPDATE stock SET items = 9")
            .await
            .unwrap();
        tx.rollback().await.unwrap();
    };
    let (drained, ()) = tokio::join!(worker.drain_now(), request);
    assert_eq!(drained.unwrap().dead, 0);
    assert!(
        runs.queue
            .get_job(id)
            .await
            .unwrap()
            .is_none_or(|job| job.attempts == 0)
    );
}

#[tokio::test]
async fn a_claim_that_crosses_a_second_takes_the_run_that_it_resumes() {
    let runs = Runs::new().await;
    let id = runs.queue.job(&()).send().await.unwrap();
    assert_eq!(runs.worker().drain_now().await.unwrap().snoozed, 1);
    runs.pay(id).await;
    let claim = "SELECT (job).id FROM alkstore.claim_bounded((SELECT 0 FROM pg_sleep(1)), 'runs', '{w}', '{1}', NULL, 2, NULL, NULL, false)";
    assert_eq!(runs.database.sql(claim), id.to_string());
}

/// Otherwise slow claims would lose their watermarks, and stay slow.
#[tokio::test]
async fn a_slow_claim_does_not_make_the_runs_late_that_it_resumes() {
    let runs = Runs::new().await;
    let id = runs.queue.job(&()).send().await.unwrap();
    assert_eq!(runs.worker().drain_now().await.unwrap().snoozed, 1);
    runs.pay(id).await;
    let count = "SELECT pg_sequence_last_value('alkstore.late_jobs_seq')";
    let before = runs.database.sql(count);
    // The claim begins early in a second.
    runs.database.sql(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(1.1); RETURN new; END';
        CREATE TRIGGER slow BEFORE UPDATE OF run_at ON alkstore.jobs FOR EACH ROW EXECUTE FUNCTION slow();
        SELECT pg_sleep(1 - extract(epoch FROM clock_timestamp()) % 1)",
    );
    assert_eq!(runs.queue.claim_one("w").await.unwrap().unwrap().id, id);
    assert_eq!(runs.database.sql(count), before);
}

/// The counter of late jobs makes the claims of all queues scan from the beginning. A statement
/// that crosses a second counts too.
#[tokio::test]
async fn a_resume_is_no_late_job() {
    let runs = Runs::new().await;
    let late = || -> i64 {
        let count = "SELECT coalesce(pg_sequence_last_value('alkstore.late_jobs_seq'), 0)";
        runs.database.sql(count).parse().unwrap()
    };
    let before = late();
    for _ in 0..20 {
        let id = runs.queue.job(&()).send().await.unwrap();
        assert_eq!(runs.worker().drain_now().await.unwrap().snoozed, 1);
        runs.pay(id).await;
        assert_eq!(runs.worker().drain_now().await.unwrap().done, 1);
    }
    assert!(late() - before < 10);
}

/// The producer has no rights on tables, and has made all constraints immediate.
#[tokio::test]
async fn a_run_that_an_enqueue_finds_expired_keeps_its_steps() {
    let runs = Runs::new().await;
    let job = runs
        .queue
        .job(&())
        .unique("order", OnConflict::Keep)
        .expires(DAY);
    let id = job.send().await.unwrap().id;
    assert_eq!(runs.worker().drain_now().await.unwrap().snoozed, 1);
    let role = Role::new(&runs.database);
    runs.database.sql(&format!(
        "UPDATE alkstore.jobs SET expires_at = 1;
        GRANT USAGE ON SCHEMA alkstore TO {role}; GRANT EXECUTE ON FUNCTION alkstore.enqueue TO {role}"
    ));
    let enqueue = "SELECT alkstore.enqueue('runs', 'null', unique_key => 'order')";
    let producer = runs
        .held(&format!(
            "SET LOCAL ROLE {role}; SET CONSTRAINTS ALL IMMEDIATE; {enqueue}"
        ))
        .await;
    producer.commit().await.unwrap();
    let dead = runs.queue.get_job(id).await.unwrap().unwrap();
    assert_eq!(
        (dead.run_id, runs.store.steps(&dead).await.unwrap().len()),
        (Some(id), 1)
    );
}

#[tokio::test]
async fn compensations_dont_wait_for_finished_requeued_children() -> alkstore::Result<()> {
    let (database, clock) = (database(), Clock::stopped());
    let store = open_with(&database, PostgresOptions::new().clock(&clock)).await;
    alkstore_all_cases::requeued_children::check(&store.boxed(), &clock).await
}
