//! Nested transactions that fail or are cancelled.
//!
//! When that happens to a nested `begin`, sqlx lowers its nesting depth twice. It then rolls back or
//! commits the outer transaction where the application meant a savepoint.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use alkstore::worker::{Attempt, Failure};
use alkstore::{QueueOpts, Store, Tx, TypedQueue};
use alkstore_postgres::{Postgres, PostgresOptions};
use futures::FutureExt as _;
use rstest::rstest;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, PgPool};
use tokio::time::timeout;

use crate::support::{database, queue, soon};
use crate::tx::setups::{Setup, in_each_setup};

#[rstest]
#[tokio::test]
async fn nothing_commits_after_a_cancelled_nested_begin(
    #[values("url", "pool", "pooler")] opened_by: &str,
    #[values(false, true)] writes_again: bool,
) {
    const WRITE: &str = "INSERT INTO writes DEFAULT VALUES";
    const WAIT: Duration = Duration::from_millis(20);
    let database = database();
    database.sql("CREATE TABLE writes ()");
    let pool = PgPool::connect(&database.url()).await.unwrap();
    let options = match opened_by {
        "pooler" => PostgresOptions::new().session_pooler(false),
        _ => PostgresOptions::new(),
    };
    let engine = if opened_by == "pool" {
        options.over_pool(pool.clone()).await
    } else {
        options.open(&database.url()).await
    };
    let store = Store::new(engine.unwrap());
    let work = queue(&store, "work").typed::<i64>();
    let mut tx = store.begin_tx().await.unwrap();
    tx.connection().execute(WRITE).await.unwrap();

    // The nested begin times out because it is queued behind a statement that waits for a lock.
    let lock = "SELECT pg_advisory_xact_lock(1)";
    let mut blocker = pool.begin().await.unwrap();
    blocker.execute(lock).await.unwrap();
    timeout(WAIT, tx.connection().execute(lock))
        .await
        .unwrap_err();
    timeout(WAIT, tx.connection().begin()).await.unwrap_err();
    blocker.rollback().await.unwrap();

    if writes_again {
        tx.connection().execute("SELECT 1").await.ok();
        tx.connection().execute(WRITE).await.unwrap_err();
        work.job(&1).send_tx(&mut tx).await.unwrap_err();
    }
    tx.commit().await.unwrap_err();
    assert_eq!(database.sql("SELECT count(*) FROM writes"), "0");

    let mut tx = store.begin_tx().await.unwrap();
    tx.connection().execute(WRITE).await.unwrap();
    tx.commit().await.unwrap();
    assert_eq!(database.sql("SELECT count(*) FROM writes"), "1");
}

#[tokio::test]
async fn nothing_commits_after_a_failed_nested_begin() {
    let database = database();
    database.sql("CREATE TABLE writes ()");
    let pool = PgPool::connect(&database.url()).await.unwrap();
    let store = Store::new(PostgresOptions::new().over_pool(pool).await.unwrap());
    // The engine takes different paths depending on how soon the server's errors arrive.
    for _ in 0..50 {
        let mut tx = store.begin_tx().await.unwrap();
        tx.connection().execute("SELECT 1 / 0").await.unwrap_err();
        tx.connection().begin().await.unwrap_err();
        for _ in 0..3 {
            let write = tx.connection().execute("INSERT INTO writes DEFAULT VALUES");
            write.await.unwrap_err();
        }
        tx.commit().await.unwrap_err();
    }
    assert_eq!(database.sql("SELECT count(*) FROM writes"), "0");
}

/// Returns a queue whose jobs get three attempts, without a delay between them.
fn retrying_queue(setup: &Setup) -> TypedQueue<Postgres, i64> {
    let opts = QueueOpts::default().constant_backoff(Duration::ZERO);
    setup.store.queue("work", opts).unwrap().typed()
}

/// Runs `statement` in a nested sqlx transaction.
async fn run_nested(connection: &mut PgConnection, statement: String) -> sqlx::Result<()> {
    let mut nested = connection.begin().await?;
    nested.execute(AssertSqlSafe(statement)).await?;
    nested.commit().await
}

/// How a loop over nested transactions gets its connection.
#[derive(Debug, Clone, Copy)]
enum Access {
    /// It calls `Tx::connection` for each item.
    PerItem,
    /// The handler calls `Tx::connection` once, so the engine can't intervene between items.
    Held,
    /// The handler opens a nested transaction first, so the items are two levels deep.
    Nested,
}

/// The body of a loop that skips the items that fail.
trait Items: Send {
    fn run(&mut self, connection: &mut PgConnection, item: i64) -> impl Future<Output = ()> + Send;
}

impl Access {
    const ALL: [Self; 3] = [Self::PerItem, Self::Held, Self::Nested];

    async fn run(
        self,
        tx: &mut Tx<Postgres>,
        count: i64,
        mut items: impl Items,
    ) -> Result<(), Failure> {
        match self {
            Self::PerItem => {
                for item in 1..=count {
                    items.run(tx.connection(), item).await;
                }
            }
            Self::Held => {
                let connection = tx.connection();
                for item in 1..=count {
                    items.run(connection, item).await;
                }
            }
            Self::Nested => {
                let mut nested = tx.connection().begin().await?;
                for item in 1..=count {
                    items.run(&mut nested, item).await;
                }
                nested.commit().await?;
            }
        }
        Ok(())
    }
}

/// Credits accounts, and skips the slow ones.
struct Credits {
    /// A session that has locked account 2, if any.
    blocker: Option<PgConnection>,
}

impl Credits {
    async fn with_locked_account(url: &str) -> Self {
        let mut blocker = PgConnection::connect(url).await.unwrap();
        let lock = "BEGIN; SELECT FROM accounts WHERE id = 2 FOR UPDATE";
        blocker.execute(lock).await.unwrap();
        Self {
            blocker: Some(blocker),
        }
    }
}

impl Items for Credits {
    // Only the accounts that the lock delays have a time limit, so a busy machine changes nothing.
    async fn run(&mut self, connection: &mut PgConnection, id: i64) {
        let update = format!("UPDATE accounts SET balance = balance + 1 WHERE id = {id}");
        let credit = run_nested(connection, update);
        match (id, &mut self.blocker) {
            (2, Some(blocker)) => tokio::select! {
                result = credit => panic!("the account is locked, but got {result:?}"),
                () = blocks_another_session(blocker) => {}
            },
            // This `begin` is queued behind the abandoned update.
            (3, Some(blocker)) => {
                timeout(Duration::from_millis(5), credit).await.unwrap_err();
                blocker.execute("ROLLBACK").await.unwrap();
            }
            _ => drop(credit.await),
        }
    }
}

async fn blocks_another_session(blocker: &mut PgConnection) {
    let waiters =
        "SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))";
    while blocker.fetch_all(waiters).await.unwrap().is_empty() {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

in_each_setup!(skipping_slow_accounts_credits_none_twice);
async fn skipping_slow_accounts_credits_none_twice(setup: &Setup) {
    const ACCOUNTS: i64 = 8;
    const WITHOUT_SKIPPED: &str = "10011111";
    let (database, work) = (&setup.database, retrying_queue(setup));
    database.sql(&format!(
        "CREATE TABLE accounts AS SELECT id, 0 AS balance FROM generate_series(1, {ACCOUNTS}) AS id"
    ));
    let take_balances = || {
        database.sql(
            "WITH reset AS (UPDATE accounts SET balance = 0)
             SELECT string_agg(balance::text, '' ORDER BY id) FROM accounts",
        )
    };
    for access in Access::ALL {
        work.job(&0).send().await.unwrap();
        let worker = setup.store.worker("w", database.url());
        let worker = worker.handle_tx(work.slots(1), async move |tx, attempt, _| {
            let credits = match attempt.attempts {
                1 => Credits::with_locked_account(&attempt.state).await,
                _ => Credits { blocker: None },
            };
            access.run(tx, ACCOUNTS, credits).await
        });
        let drained = soon(worker.drain_now()).await.unwrap();
        let expected = match drained.retried {
            0 => WITHOUT_SKIPPED,
            _ => "11111111",
        };
        assert_eq!(take_balances(), expected, "{access:?}");
        assert_eq!(drained.done, 1, "{access:?}: {drained:?}");

        let credits = Credits::with_locked_account(&database.url()).await;
        let request = (setup.store).with_tx(async |tx| access.run(tx, ACCOUNTS, credits).await);
        let expected = match soon(request).await {
            Ok(()) => WITHOUT_SKIPPED,
            Err(_) => "00000000",
        };
        assert_eq!(take_balances(), expected, "{access:?}");
    }
}

/// Ignores a unique violation outside a savepoint, and then writes in nested transactions.
struct CarelessWrites;

impl Items for CarelessWrites {
    async fn run(&mut self, connection: &mut PgConnection, item: i64) {
        if item == 1 {
            let duplicate = "INSERT INTO writes VALUES (1), (1)";
            connection.execute(duplicate).await.unwrap_err();
        } else {
            let insert = "INSERT INTO writes VALUES (NULL)".to_owned();
            run_nested(connection, insert).await.ok();
        }
    }
}

in_each_setup!(nothing_commits_after_an_ignored_error);
async fn nothing_commits_after_an_ignored_error(setup: &Setup) {
    let (database, work) = (&setup.database, retrying_queue(setup));
    let receipts = queue(&setup.store, "receipts").typed::<i64>();
    database.sql("CREATE TABLE writes (key int UNIQUE)");
    let stored = "SELECT (SELECT count(*) FROM writes) || ' rows, ' || count(*) || ' jobs'
        FROM alkstore.jobs WHERE queue = 'receipts'";
    // The long loop outlasts any fixed number of spare nesting levels.
    for (access, count) in Access::ALL
        .map(|access| (access, 8))
        .into_iter()
        .chain([(Access::Held, 300)])
    {
        work.job(&0).send().await.unwrap();
        let worker = setup.store.worker("w", ());
        let worker = worker.handle_tx(work.slots(1), async move |tx, _, _| {
            access.run(tx, count, CarelessWrites).await
        });
        let drained = soon(worker.drain_now()).await.unwrap();
        assert_eq!(database.sql(stored), "0 rows, 0 jobs", "{access:?} {count}");
        assert_eq!((drained.done, drained.dead), (0, 1), "{access:?} {count}");

        let request = setup.store.with_tx(async |tx| {
            receipts.job(&0).send_tx(tx).await?;
            access.run(tx, count, CarelessWrites).await
        });
        soon(request).await.unwrap_err();
        assert_eq!(database.sql(stored), "0 rows, 0 jobs", "{access:?} {count}");
    }
}

in_each_setup!(nothing_commits_after_sqlx_releases_the_wrong_savepoint);
async fn nothing_commits_after_sqlx_releases_the_wrong_savepoint(setup: &Setup) {
    setup.database.sql("CREATE TABLE writes (key int UNIQUE)");
    let mut tx = setup.store.begin_tx().await.unwrap();
    let connection = tx.connection();
    let mut outer = connection.begin().await.unwrap();
    // The inner `begin` is dropped while it is queued behind a statement that waits for a lock.
    let lock = "SELECT pg_advisory_lock(1)";
    let mut blocker = setup.connect().await;
    blocker.execute(lock).await.unwrap();
    assert!(outer.execute(lock).now_or_never().is_none());
    assert!(outer.begin().now_or_never().is_none());
    blocker.close().await.unwrap();
    // sqlx's depth is now too low, so this releases the savepoint below that of `outer`.
    outer.commit().await.ok();
    for item in 1..=8 {
        CarelessWrites.run(connection, item).await;
    }
    tx.commit().await.unwrap_err();
    assert_eq!(setup.database.sql("SELECT count(*) FROM writes"), "0");
}

/// The lines that each attempt was told it had imported, by job.
type Imported = Arc<Mutex<BTreeMap<i64, Vec<String>>>>;

const LINES: [i64; 6] = [1, 1, 2, 3, 3, 4];

/// Each line's savepoint begins, inserts and ends. A duplicate's end counts as part of its insert.
const STAGES: i64 = 16;

/// Imports lines and skips duplicates. The first attempt runs out of time in the stage with the
/// number `job`, so that the jobs together stop at every point of the import.
async fn import(
    tx: &mut Tx<Postgres>,
    attempt: Attempt<Imported>,
    job: i64,
) -> Result<(), Failure> {
    let mut imported = Vec::new();
    let stage = AtomicI64::new(0);
    let next_stage = || stage.fetch_add(1, Relaxed);
    {
        let mut lines = pin!(async {
            for line in LINES {
                let insert = format!("INSERT INTO lines VALUES ({job}, {line})");
                next_stage();
                let inserted = tx.savepoint(async |tx| {
                    next_stage();
                    tx.connection().execute(AssertSqlSafe(insert)).await?;
                    next_stage();
                    Ok::<_, Failure>(())
                });
                if inserted.await.is_ok() {
                    imported.push(format!("{job}.{line}"));
                }
            }
        });
        poll_fn(|cx| match lines.as_mut().poll(cx) {
            Poll::Pending if attempt.attempts == 1 && stage.load(Relaxed) >= job => Poll::Ready(()),
            polled => polled,
        })
        .await;
    }
    attempt.state.lock().unwrap().insert(job, imported);
    Ok(())
}

// With `begin` in place of `savepoint`, sqlx can undo earlier lines when a `commit` is cancelled.
in_each_setup!(an_import_that_runs_out_of_time_loses_no_line);
async fn an_import_that_runs_out_of_time_loses_no_line(setup: &Setup) {
    let (database, work) = (&setup.database, retrying_queue(setup));
    database.sql("CREATE TABLE lines (job int, line int, PRIMARY KEY (job, line))");
    work.each(&Vec::from_iter(1..=STAGES)).send().await.unwrap();
    let imported = Imported::default();
    let worker = setup.store.worker("w", Arc::clone(&imported));
    let drained = worker.handle_tx(work.slots(1), import).drain_now().await;
    let drained = drained.unwrap();
    assert_eq!(drained.done, STAGES.unsigned_abs(), "{drained:?}");
    let imported = Vec::from_iter(imported.lock().unwrap().values().flatten().cloned());
    let stored = "SELECT string_agg(job || '.' || line, ' ' ORDER BY job, line) FROM lines";
    assert_eq!(database.sql(stored), imported.join(" "));
}
