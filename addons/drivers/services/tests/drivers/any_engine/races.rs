//! Handlers that run concurrently on Postgres, and one at a time on SQLite. The guide shows the fixes.

use alkstore::worker::{Attempt, Failure, Worker};
use alkstore::{Engine, MINUTE, QueueOpts, SECOND, Store, Tx, TypedQueue};
use alkstore_sql::{Dialect, query, query_scalar};
use alkstore_test::TestDb;

use super::{pick, run};
use crate::support::Result;

/// The number of jobs, and of slots, so that every job can run at the same time.
const JOBS: u8 = 4;

async fn create_account<E: Engine>(db: &TestDb<E>) -> Result {
    let statements = [
        "CREATE TABLE accounts (id BIGINT PRIMARY KEY, points BIGINT)",
        "CREATE TABLE coupons (account BIGINT)",
        "INSERT INTO accounts VALUES (1, 0)",
    ];
    run(db.store(), &statements).await
}

/// Sends the jobs, which are all for the same account.
async fn send_jobs<E: Engine>(store: &Store<E>) -> Result<TypedQueue<E, i64>> {
    let queue = store.queue("rewards", QueueOpts::default())?.typed();
    for _ in 0..JOBS {
        queue.job(&1_i64).send().await?;
    }
    Ok(queue)
}

/// Runs the jobs, and asserts that none fails.
///
/// On Postgres, we hold table locks that allow reads but block writes, until every handler is
/// waiting at its first write. Whatever a handler has read by then is certain to become stale.
async fn race<E: Engine>(store: &Store<E>, worker: Worker<E, ()>) -> Result {
    let mut blocker = None;
    if Dialect::of(store)? == Dialect::Postgres {
        let tx = blocker.insert(store.begin_tx().await?);
        let lock = query("LOCK accounts, coupons IN SHARE MODE");
        lock.execute(tx).await?;
    }
    let release = async {
        let Some(mut tx) = blocker else { return Ok(()) };
        let waiting = "SELECT count(*) FROM pg_locks
            WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))";
        while query_scalar::<i64>(waiting).fetch_one(&mut tx).await? < JOBS.into() {
            tokio::time::sleep(SECOND / 100).await;
        }
        Ok::<_, Failure>(tx.commit().await?)
    };
    let drain = async { Ok(worker.drain_now().await?) };
    let both = futures::future::try_join(drain, release);
    let (drained, ()) = tokio::time::timeout(MINUTE, both).await??;
    drained.into_result()?;
    Ok(())
}

/// Runs the jobs with this handler. A function would need the handler's higher-ranked bounds.
macro_rules! race {
    ($store:expr, $handler:expr) => {{
        let source = send_jobs($store).await?.slots(JOBS.into());
        let worker = $store.worker("shop", ()).handle_tx(source, $handler);
        race($store, worker).await?;
    }};
}

async fn points<E: Engine>(store: &Store<E>) -> sqlx::Result<i64> {
    query_scalar("SELECT points FROM accounts")
        .fetch_one(store)
        .await
}

async fn coupons<E: Engine>(store: &Store<E>) -> sqlx::Result<i64> {
    query_scalar("SELECT count(*) FROM coupons")
        .fetch_one(store)
        .await
}

#[alkstore_test::test(locale = "en-US")]
async fn a_postgres_transaction_is_read_committed<E: Engine>(db: TestDb<E>) -> Result {
    let mut tx = db.store().begin_tx().await?;
    let show = query_scalar::<String>("SHOW transaction_isolation");
    let expected = pick(db.store(), Err("syntax error"), Ok("read committed".into()));
    super::assert_outcome(show.fetch_one(&mut tx).await, expected);
    Ok(())
}

async fn add_point<E: Engine>(tx: &mut Tx<E>, _: Attempt<()>, account: i64) -> Result<(), Failure> {
    let select = query_scalar("SELECT points FROM accounts WHERE id = $1");
    let points: i64 = select.bind(account).fetch_one(&mut *tx).await?;
    // Wrong on Postgres: another handler may have changed the row by now.
    let update = query("UPDATE accounts SET points = $2 WHERE id = $1");
    update.bind(account).bind(points + 1).execute(tx).await?;
    Ok(())
}

#[alkstore_test::test(setup = create_account, locale = "en-US")]
async fn reading_and_then_writing_loses_updates_on_postgres<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    race!(store, add_point);
    assert_eq!(points(store).await?, pick(store, 4, 1));
    Ok(())
}

#[alkstore_test::test(setup = create_account, locale = "en-US")]
async fn computing_in_the_update_loses_nothing<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    race!(store, async |tx, _, account| {
        let update = query("UPDATE accounts SET points = points + 1 WHERE id = $1");
        update.bind(account).execute(tx).await?;
        Ok(())
    });
    assert_eq!(points(store).await?, 4);
    Ok(())
}

#[alkstore_test::test(setup = create_account, locale = "en-US")]
async fn locking_the_row_first_loses_nothing<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    race!(store, async |tx, _, account| {
        let lock = "UPDATE accounts SET points = points WHERE id = $1 RETURNING points";
        let points: i64 = query_scalar(lock).bind(account).fetch_one(&mut *tx).await?;
        let update = query("UPDATE accounts SET points = $2 WHERE id = $1");
        update.bind(account).bind(points + 1).execute(tx).await?;
        Ok(())
    });
    assert_eq!(points(store).await?, 4);
    Ok(())
}

/// Gives the account a coupon, unless it already has `limit` of them.
async fn check_then_insert<E: Engine>(tx: &mut Tx<E>, account: i64, limit: i64) -> Result {
    let count = query_scalar::<i64>("SELECT count(*) FROM coupons WHERE account = $1");
    if count.bind(account).fetch_one(&mut *tx).await? < limit {
        let insert = query("INSERT INTO coupons VALUES ($1)");
        insert.bind(account).execute(tx).await?;
    }
    Ok(())
}

#[alkstore_test::test(setup = create_account, locale = "en-US")]
async fn checking_and_then_inserting_makes_duplicates_on_postgres<E: Engine>(
    db: TestDb<E>,
) -> Result {
    let store = db.store();
    race!(store, async |tx, _, account| check_then_insert(
        tx, account, 1
    )
    .await);
    assert_eq!(coupons(store).await?, pick(store, 1, 4));
    Ok(())
}

#[alkstore_test::test(setup = create_account, locale = "en-US")]
async fn a_unique_index_prevents_duplicates<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    run(
        store,
        &["CREATE UNIQUE INDEX one_coupon ON coupons (account)"],
    )
    .await?;
    race!(store, async |tx, _, account| {
        let insert = "INSERT INTO coupons VALUES ($1) ON CONFLICT (account) DO NOTHING";
        let is_new = query(insert).bind(account).execute(&mut *tx).await? == 1;
        if is_new {
            query("UPDATE accounts SET points = points + 1")
                .execute(tx)
                .await?;
        }
        Ok(())
    });
    assert_eq!((coupons(store).await?, points(store).await?), (1, 1));
    Ok(())
}

#[alkstore_test::test(setup = create_account, locale = "en-US")]
async fn locking_the_parent_row_enforces_a_limit<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    race!(store, async |tx, _, account| {
        let lock = query("UPDATE accounts SET points = points WHERE id = $1");
        lock.bind(account).execute(&mut *tx).await?;
        check_then_insert(tx, account, 3).await
    });
    assert_eq!(coupons(store).await?, 3);
    Ok(())
}
