//! Read-only sessions in a process that only runs transactions.

use std::time::Duration;

use alkstore::Store;
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::{Postgres, PostgresOptions};
use rstest::rstest;
use sqlx::postgres::PgPoolOptions;
use sqlx::{Connection as _, Executor as _};

use crate::bouncer::Bouncer;
use crate::support::{database, eventually, open, queue};

#[derive(Debug, Clone, Copy)]
enum Connections {
    Dedicated,
    /// No session state, as behind a transaction pooler.
    Stateless,
    ApplicationPool,
}

async fn open_on(database: &Database<'_>, connections: Connections, size: u32) -> Store<Postgres> {
    open_url(&database.url(), PostgresOptions::new(), connections, size).await
}

async fn open_url(
    url: &str,
    options: PostgresOptions,
    connections: Connections,
    size: u32,
) -> Store<Postgres> {
    let options = options.pool(size).listen(false);
    match connections {
        Connections::Dedicated => Store::new(options.open(url).await.unwrap()),
        Connections::Stateless => {
            Store::new(options.statement_cache(false).open(url).await.unwrap())
        }
        Connections::ApplicationPool => {
            let pool = PgPoolOptions::new().max_connections(size);
            let pool = pool.connect_lazy(url).unwrap();
            Store::new(options.over_pool(pool).await.unwrap())
        }
    }
}

async fn shop() -> Database<'static> {
    let database = database();
    open(&database).await.close().await;
    database.sql("CREATE TABLE orders (id int)");
    database
}

/// Only affects sessions that log in afterwards.
fn set_read_only(database: &Database<'_>, is_read_only: bool) {
    let name = database.name();
    let set = format!("ALTER DATABASE {name} SET default_transaction_read_only = {is_read_only}");
    database.server().sql("postgres", &set);
}

/// On a read-only session, this fails before it runs any of alkstore's statements.
async fn place_order(store: &Store<Postgres>) -> Result<(), Box<dyn std::error::Error>> {
    let receipts = queue(store, "receipts").typed::<i64>();
    store
        .with_tx(async |tx| {
            tx.connection()
                .execute("INSERT INTO orders VALUES (1)")
                .await?;
            receipts.job(&1).send_tx(tx).await?;
            Ok(())
        })
        .await
}

#[rstest]
#[tokio::test]
async fn requests_recover_after_connecting_to_a_read_only_server(
    #[values(
        Connections::Dedicated,
        Connections::Stateless,
        Connections::ApplicationPool
    )]
    connections: Connections,
    #[values(false, true)] opened_read_only: bool,
) {
    const POOL: u32 = 3;
    let database = shop().await;
    set_read_only(&database, opened_read_only);
    let store = open_on(&database, connections, POOL).await;
    set_read_only(&database, true);
    let mut transactions = Vec::new();
    for _ in 0..POOL {
        transactions.push(store.begin_tx().await.unwrap());
    }
    for tx in transactions {
        tx.commit().await.unwrap();
    }
    set_read_only(&database, false);

    // Dedicated sessions that are unexpectedly read-only are replaced by age, not by their errors.
    let expire = matches!(connections, Connections::Dedicated) && !opened_read_only;
    if expire {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }

    let mut errors = Vec::new();
    for _ in 0..20 {
        errors.extend(place_order(&store).await.err());
    }
    // No session fails twice.
    let max_errors = if expire { 0 } else { POOL as usize };
    assert!(errors.len() <= max_errors, "{errors:?}");
    assert_eq!(
        database.sql("SELECT count(*) FROM alkstore.jobs"),
        (20 - errors.len()).to_string()
    );
}

#[tokio::test]
async fn a_session_that_logged_in_read_only_expires_without_any_error() {
    let database = shop().await;
    let store = open_on(&database, Connections::Dedicated, 1).await;
    let is_read_only = async || {
        let mut tx = store.begin_tx().await.unwrap();
        let query =
            sqlx::query_scalar::<_, bool>("SELECT current_setting('transaction_read_only')::bool");
        let is_read_only = query.fetch_one(tx.connection()).await.unwrap();
        tx.commit().await.unwrap();
        is_read_only
    };
    set_read_only(&database, true);
    assert!(is_read_only().await);
    set_read_only(&database, false);
    eventually(async || !is_read_only().await).await;
}

#[rstest]
#[tokio::test]
async fn a_rollback_keeps_a_session_that_is_as_writable_as_at_open(
    #[values(
        Connections::Dedicated,
        Connections::Stateless,
        Connections::ApplicationPool
    )]
    connections: Connections,
    #[values(false, true)] is_read_only: bool,
) {
    let database = shop().await;
    set_read_only(&database, is_read_only);
    let store = open_on(&database, connections, 1).await;
    eventually(async || rollbacks_keep_the_session(&store).await).await;
}

#[tokio::test]
async fn rollbacks_during_read_only_maintenance_do_not_each_cost_a_login() {
    let database = shop().await;
    let store = open_on(&database, Connections::Dedicated, 1).await;
    set_read_only(&database, true);
    eventually(async || rollbacks_keep_the_session(&store).await).await;
}

/// Callers retry this, because a slow rollback is cancelled, which also closes the session.
async fn rollbacks_keep_the_session(store: &Store<Postgres>) -> bool {
    let mut pids = Vec::new();
    for _ in 0..3 {
        let mut tx = store.begin_tx().await.unwrap();
        let query = sqlx::query_scalar::<_, i32>("SELECT pg_backend_pid()").persistent(false);
        pids.push(query.fetch_one(tx.connection()).await.unwrap());
        if let Err(error) = tx.rollback().await {
            assert!(error.is_transient(), "{error}");
            return false;
        }
    }
    pids == [pids[0]; 3]
}

#[rstest]
#[tokio::test]
async fn requests_that_write_in_a_savepoint_recover(
    #[values(
        Connections::Dedicated,
        Connections::Stateless,
        Connections::ApplicationPool
    )]
    connections: Connections,
    #[values(false, true)] opened_read_only: bool,
) {
    let database = shop().await;
    for commits in [false, true] {
        set_read_only(&database, opened_read_only);
        let store = open_on(&database, connections, 1).await;
        set_read_only(&database, true);
        store.ping().await.unwrap();
        set_read_only(&database, false);
        eventually(async || {
            let mut tx = store.begin_tx().await.unwrap();
            let written = tx.savepoint(async |tx| {
                tx.connection()
                    .execute("INSERT INTO orders VALUES (1)")
                    .await?;
                Ok::<_, alkstore::worker::Failure>(())
            });
            let has_written = written.await.is_ok();
            let ended = if commits {
                tx.commit().await
            } else {
                tx.rollback().await
            };
            has_written && ended.is_ok()
        })
        .await;
    }
    assert_eq!(database.sql("SELECT count(*) FROM orders"), "1");
}

/// The engine sees neither the error nor the rollback of sqlx's savepoint.
#[rstest]
#[tokio::test]
async fn requests_that_write_in_a_nested_sqlx_transaction_recover(
    #[values(
        Connections::Dedicated,
        Connections::Stateless,
        Connections::ApplicationPool
    )]
    connections: Connections,
    #[values(false, true)] commits: bool,
    #[values(false, true)] opened_read_only: bool,
) {
    let database = shop().await;
    set_read_only(&database, opened_read_only);
    let store = open_on(&database, connections, 1).await;
    set_read_only(&database, true);
    store.ping().await.unwrap();
    set_read_only(&database, false);
    eventually(async || {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let mut tx = store.begin_tx().await.unwrap();
        let mut nested = tx.connection().begin().await.unwrap();
        let written = nested.execute("INSERT INTO orders VALUES (1)").await;
        nested.rollback().await.unwrap();
        let ended = if commits {
            tx.commit().await
        } else {
            tx.rollback().await
        };
        written.is_ok() && ended.is_ok()
    })
    .await;
}

/// The pooler would give the same read-only session to our next connection.
#[rstest]
#[tokio::test]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
async fn requests_recover_behind_a_session_pooler(
    #[values(
        Connections::Dedicated,
        Connections::Stateless,
        Connections::ApplicationPool
    )]
    connections: Connections,
    #[values(false, true)] opened_read_only: bool,
    #[values(false, true)] in_tx: bool,
) {
    let database = shop().await;
    let bouncer = Bouncer::before(&database, "session\ndefault_pool_size = 5");
    set_read_only(&database, opened_read_only);
    let options = PostgresOptions::new().session_pooler(true);
    let store = open_url(&bouncer.url, options, connections, 1).await;
    set_read_only(&database, true);
    database.terminate("true");
    eventually(async || store.ping().await.is_ok()).await;
    set_read_only(&database, false);
    let receipts = queue(&store, "receipts").typed::<i64>();
    eventually(async || match in_tx {
        true => place_order(&store).await.is_ok(),
        false => receipts.job(&1).send().await.is_ok(),
    })
    .await;
    assert_eq!(database.sql("SELECT count(*) FROM alkstore.jobs"), "1");
}
