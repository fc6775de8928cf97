//! Repairs that overlap other transactions, and the storage behind them.
//!
//! The store uses a role with only the documented grants, which shows that they are enough.

use alkstore::engine::{Policies as _, Workflows as _};
use alkstore::{
    DAY, JobError, JobHandle, OnConflict, RunNowOutcome, Store, TypedQueue, WaitFilter,
};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::{Postgres, PostgresOptions};
use rstest::rstest;
use sqlx::PgConnection;

use crate::stream::staged_sessions::{begin, run};
use crate::support::{Role, database, empty_database, enqueue, open, poll_sql, queue, soon};

/// What a claim does to a job's row.
const CLAIM: &str = "UPDATE alkstore.jobs SET attempts = attempts + 1, worker_id = 'w', claim_expires_at = 90000000000";

struct Fixture {
    jobs: TypedQueue<Postgres, i64>,
    store: Store<Postgres>,
    _role: Role,
    database: Database<'static>,
}

impl Fixture {
    async fn new() -> Self {
        let database = database();
        open(&database).await.close().await;
        let role = Role::with_documented_grants(&database);
        let store = Store::new(PostgresOptions::new().open(&role.url).await.unwrap());
        Self {
            jobs: queue(&store, "work").typed(),
            store,
            _role: role,
            database,
        }
    }

    /// Runs `sql` in a transaction and leaves it open.
    async fn hold(&self, sql: &str) -> PgConnection {
        let mut connection = begin(&self.database.url(), "").await;
        run(&mut connection, sql).await;
        connection
    }

    /// Runs workflows that wait for as many signals as their payload says, and then sleep.
    async fn drain(&self) {
        let worker = self.store.worker("w", ());
        let worker = worker.handle(self.jobs.slots(1), async |mut run, signals| {
            for _ in 0..signals {
                run.signal::<i64>("go", DAY).await?;
            }
            run.sleep("nap", DAY).await
        });
        worker.drain_now().await.unwrap();
    }

    async fn suspend(&self, signals: i64) -> i64 {
        let id = self.jobs.job(&signals).send().await.unwrap();
        self.drain().await;
        id
    }

    async fn run_now(&self, id: i64) -> RunNowOutcome {
        soon(self.jobs.run_now(id)).await.unwrap()
    }

    async fn resume(&self, id: i64) -> JobHandle<Postgres> {
        assert_eq!(self.run_now(id).await, RunNowOutcome::Ready);
        self.jobs.claim_one("w").await.unwrap().unwrap()
    }

    async fn kill_and_restart(&self, id: i64, step: i64) {
        assert!(self.resume(id).await.fail(None).await.unwrap());
        let restart = self.jobs.workflow(id).plan_restart(step).await.unwrap();
        soon(restart.unwrap().run()).await.unwrap().unwrap();
    }

    fn signals(&self) -> String {
        self.database.sql("SELECT string_agg(convert_from(value, 'UTF8'), ' ' ORDER BY number) FROM alkstore.signals")
    }

    async fn assert_suspended(&self, ids: &[i64]) {
        let page = self
            .jobs
            .suspended(WaitFilter::default(), None, 10)
            .await
            .unwrap();
        assert_eq!(Vec::from_iter(page.jobs.iter().map(|job| job.id)), ids);
        let counts = self
            .store
            .engine()
            .count_policy_jobs(&["work"], 10)
            .await
            .unwrap();
        assert_eq!(usize::try_from(counts[0].suspended), Ok(ids.len()));
    }
}

#[rstest]
#[case::claimed(
    "COMMIT; BEGIN; SELECT FROM alkstore.jobs FOR UPDATE",
    RunNowOutcome::NotDelayed
)]
#[case::rolled_back("ROLLBACK", RunNowOutcome::Ready)]
#[case::finished("DELETE FROM alkstore.jobs; COMMIT", RunNowOutcome::NotFound)]
#[tokio::test]
async fn run_now_sees_the_result_of_a_concurrent_claim(
    #[case] end: &str,
    #[case] expected: RunNowOutcome,
) {
    let fixture = Fixture::new().await;
    let id = fixture.suspend(0).await;
    let mut claim = fixture.hold(CLAIM).await;
    let (outcome, ()) = tokio::join!(fixture.run_now(id), async {
        let polling = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";
        poll_sql(&fixture.database, polling, |count| count != "0").await;
        run(&mut claim, end).await;
    });
    assert_eq!(outcome, expected);
    let ended_sleeps =
        "SELECT count(*) FROM alkstore.steps WHERE deadline <= extract(epoch FROM now())";
    assert_eq!(
        fixture.database.sql(ended_sleeps) == "1",
        expected == RunNowOutcome::Ready
    );
}

#[tokio::test]
async fn run_now_neither_waits_for_nor_loses_an_uncommitted_signal() {
    let fixture = Fixture::new().await;
    let id = fixture.suspend(1).await;
    let mut tx = fixture.store.begin_tx().await.unwrap();
    fixture
        .jobs
        .workflow(id)
        .signal_untyped_tx(&mut tx, "go", &7)
        .await
        .unwrap();
    assert_eq!(fixture.run_now(id).await, RunNowOutcome::Waiting);
    tx.commit().await.unwrap();
    assert_eq!(fixture.run_now(id).await, RunNowOutcome::NotDelayed);
    fixture.drain().await;
    let job = fixture.resume(id).await;
    let steps = fixture.store.steps(&job).await.unwrap();
    assert_eq!(steps[0].value_as().unwrap(), Some(7));
}

#[tokio::test]
async fn a_bulk_cancel_skips_locked_jobs_and_keys() {
    let fixture = Fixture::new().await;
    let jobs = &fixture.jobs;
    let mut listed = Vec::new();
    for key in ["free", "job", "key", "claimed", "replaced"] {
        let id = jobs
            .job(&0)
            .unique(key, OnConflict::Keep)
            .send()
            .await
            .unwrap()
            .id;
        listed.push(jobs.get_job(id).await.unwrap().unwrap());
    }
    let locks = format!(
        "SELECT FROM alkstore.jobs WHERE unique_key = 'job' FOR KEY SHARE;
        SELECT FROM alkstore.unique_keys WHERE key = 'key' FOR SHARE;
        {CLAIM} WHERE unique_key = 'claimed'"
    );
    let mut locks = fixture.hold(&locks).await;
    let mut tx = fixture.store.begin_tx().await.unwrap();
    jobs.job(&1)
        .unique("replaced", OnConflict::Replace)
        .send_tx(&mut tx)
        .await
        .unwrap();
    let counts = soon(jobs.cancel_where(|_| true).run()).await.unwrap();
    assert_eq!((counts.cancelled, counts.skipped), (1, 4));

    run(&mut locks, "COMMIT").await;
    tx.commit().await.unwrap();
    let cancelled = fixture
        .store
        .engine()
        .cancel_unchanged("work", &listed)
        .await;
    assert_eq!(cancelled.unwrap().len(), 2);
    let keys = "SELECT string_agg(key, ' ' ORDER BY key) FROM alkstore.unique_keys";
    assert_eq!(fixture.database.sql(keys), "claimed replaced");
}

#[tokio::test]
async fn a_bulk_cancel_keeps_an_uncommitted_rerun() {
    let fixture = Fixture::new().await;
    let jobs = &fixture.jobs;
    jobs.job(&0)
        .unique("key", OnConflict::Keep)
        .send()
        .await
        .unwrap();
    let _running = jobs.claim_one("w").await.unwrap().unwrap();
    let mut tx = fixture.store.begin_tx().await.unwrap();
    jobs.job(&1)
        .unique("key", OnConflict::RunAgain)
        .send_tx(&mut tx)
        .await
        .unwrap();
    let counts = soon(jobs.cancel_where(|_| true).run()).await.unwrap();
    assert_eq!(counts.cancelled, 1);
    tx.commit().await.unwrap();
    assert_eq!(jobs.claim_one("w").await.unwrap().unwrap().payload, b"1");
}

#[tokio::test]
async fn a_restart_returns_signals_ahead_of_an_uncommitted_one() {
    let fixture = Fixture::new().await;
    let jobs = &fixture.jobs;
    let id = fixture.suspend(2).await;
    for value in [1, 2] {
        jobs.workflow(id)
            .signal_untyped("go", &value)
            .await
            .unwrap();
    }
    fixture.drain().await;
    let mut tx = fixture.store.begin_tx().await.unwrap();
    jobs.workflow(id)
        .signal_untyped_tx(&mut tx, "go", &3)
        .await
        .unwrap();
    jobs.workflow(id).signal_untyped("go", &4).await.unwrap();
    fixture.kill_and_restart(id, 2).await;
    assert_eq!(fixture.signals(), "2 4");

    // A second restart has to renumber the signal that the first one returned.
    let job = jobs.claim_one("w").await.unwrap().unwrap();
    assert!(job.retry("later", Some(86_400)).await.unwrap());
    fixture.kill_and_restart(id, 1).await;
    tx.commit().await.unwrap();
    assert_eq!(fixture.signals(), "1 2 3 4");
    fixture.drain().await;
    assert_eq!(fixture.signals(), "3 4");
}

#[tokio::test]
async fn a_suspension_is_deleted_however_the_next_attempt_ends() {
    let fixture = Fixture::new().await;
    let other = fixture.suspend(1).await;
    for end in ["ack", "retry", "release", "fail", "lease expiry"] {
        let id = fixture.suspend(0).await;
        fixture.assert_suspended(&[other, id]).await;
        let job = fixture.resume(id).await;
        fixture.assert_suspended(&[other]).await;
        let has_ended = match end {
            "ack" => job.ack().await,
            "retry" => job.retry("no", None).await,
            "release" => job.release().await,
            "fail" => job.fail(None).await,
            _ => {
                fixture.database.sql(&format!(
                    "UPDATE alkstore.jobs SET claim_expires_at = 0 WHERE id = {id};
                    SELECT nextval('alkstore.late_jobs_seq')"
                ));
                fixture.jobs.claim_one("w").await.map(|job| job.is_some())
            }
        };
        assert!(has_ended.unwrap());
        assert_eq!(
            fixture
                .database
                .sql("SELECT count(*) FROM alkstore.suspensions"),
            "1",
            "{end}"
        );
        fixture.jobs.cancel(id).await.unwrap();
    }
}

#[tokio::test]
async fn a_damaged_error_history_does_not_stop_a_job() {
    let fixture = Fixture::new().await;
    let jobs = &fixture.jobs;
    for damaged in ["null", "7", "{}", "[1, {}, [], null, true, 6]"] {
        let id = jobs.job(&0).delay(DAY).send().await.unwrap();
        fixture
            .database
            .sql(&format!("UPDATE alkstore.jobs SET errors = '{damaged}'"));
        assert_eq!(jobs.get_job(id).await.unwrap().unwrap().errors, []);
        assert!(fixture.resume(id).await.fail(Some("no")).await.unwrap());
        assert_eq!(
            jobs.get_job(id).await.unwrap().unwrap().errors[0].message,
            "no"
        );
    }
}

#[tokio::test]
async fn errors_are_cut_between_characters_in_a_sql_ascii_database() {
    let database = empty_database();
    let name = database.name();
    let server = database.server();
    server.sql("postgres", &format!("DROP DATABASE {name}"));
    server.sql(
        "postgres",
        &format!("CREATE DATABASE {name} TEMPLATE template0 ENCODING 'SQL_ASCII' LOCALE 'C'"),
    );
    let jobs = queue(&open(&database).await, "work");
    for error in ["é".to_owned(), format!("\u{1b}{}", "🦀".repeat(600))] {
        let id = enqueue(&jobs, 0).await;
        let job = jobs.claim_one("w").await.unwrap().unwrap();
        assert!(job.fail(Some(&error)).await.unwrap());
        let expected = String::from_iter(error.chars().take(JobError::MAX_CHARS));
        assert_eq!(
            jobs.get_job(id).await.unwrap().unwrap().errors[0].message,
            expected
        );
    }
}

#[tokio::test]
async fn a_worker_is_healthy_while_transactions_fill_the_pool() {
    let database = database();
    let engine = PostgresOptions::new().pool(1).open(&database.url()).await;
    let store = Store::new(engine.unwrap());
    let worker = store.worker("w", ()).sweep(DAY);
    let health = worker.health();
    let _tx = store.begin_tx().await.unwrap();
    tokio::spawn(worker.run(alkstore::StopToken::new()));
    crate::support::eventually(async || health.check().await.is_ok()).await;
}
