//! Sessions that stay configured for transactions after running many in a row.

use alkstore::{Store, Tx};
use alkstore_contract_tests::postgres_server::{PostgresServer, ServerOptions};
use alkstore_postgres::{Postgres, PostgresOptions};
use rstest::rstest;
use sqlx::Executor as _;
use std::time::Duration;

use crate::bouncer::Bouncer;
use crate::relay::Relay;
use crate::support::{database, enqueue, eventually, open_with, queue};

/// More transactions than it takes for a session to stay configured for them.
const MANY: usize = 35;

const SETTINGS: &str = "concat_ws(' ', current_setting('plan_cache_mode'), current_setting('enable_seqscan'),
    current_setting('lock_timeout'), current_setting('transaction_isolation'), current_setting('role'))";

fn options(pool: u32) -> PostgresOptions {
    PostgresOptions::new()
        .pool(pool)
        .listen(false)
        .wake_debounce(Duration::from_secs(3600))
}

async fn commit_many(store: &Store<Postgres>) {
    for _ in 0..MANY {
        store.begin_tx().await.unwrap().commit().await.unwrap();
    }
}

async fn select(tx: &mut Tx<Postgres>, expression: &str) -> String {
    let query = sqlx::query_scalar(sqlx::AssertSqlSafe(format!("SELECT {expression}")));
    query.fetch_one(tx.connection()).await.unwrap()
}

#[rstest]
#[case::direct(None)]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
#[case::pooler(Some("session\ndefault_pool_size = 5"))]
#[tokio::test]
async fn transactions_and_statements_always_get_their_settings(#[case] pooler: Option<&str>) {
    let database = database();
    database.sql(&format!(
        "ALTER DATABASE {0} SET plan_cache_mode = force_custom_plan; ALTER DATABASE {0} SET lock_timeout = '7s';
         ALTER DATABASE {0} SET default_transaction_isolation = serializable",
        database.name()
    ));
    let bouncer = pooler.map(|mode| Bouncer::before(&database, mode));
    let url = bouncer.as_ref().map_or(database.url(), |bouncer| {
        format!("{}&session_pooler=true", bouncer.url)
    });
    let store = Store::new(options(1).open(&url).await.unwrap());
    database.sql(&format!(
        "ALTER TABLE alkstore.jobs ADD seen text DEFAULT {SETTINGS}"
    ));
    let changes = "SET enable_seqscan = off; SET lock_timeout = 0; SET ROLE pg_monitor;
        SET default_transaction_isolation = 'repeatable read'";
    // These streaks end just before, at and after the point where the session stops switching.
    for streak in [0, 1, 31, 32, 33, 34, 35, 36] {
        for number in 0..streak {
            let mut tx = store.begin_tx().await.unwrap();
            let settings = select(&mut tx, SETTINGS).await;
            assert_eq!(settings, "force_custom_plan on 7s read committed none");
            tx.connection().execute(changes).await.unwrap();
            match number % 3 {
                0 => tx.commit().await.unwrap(),
                1 => tx.rollback().await.unwrap(),
                _ => {
                    tx.connection().execute("COMMIT").await.unwrap();
                    let read_only = select(&mut tx, "current_setting('transaction_read_only')");
                    assert_eq!(read_only.await, "on");
                    tx.commit().await.unwrap_err();
                }
            }
        }
        enqueue(&queue(&store, "work"), 1).await;
    }
    assert_eq!(
        database.sql("SELECT DISTINCT seen FROM alkstore.jobs"),
        "force_generic_plan off 20ms read committed none"
    );
}

#[tokio::test]
async fn a_session_for_transactions_follows_the_servers_read_only_setting() {
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    let database = server.create_database();
    let store = open_with(&database, options(1)).await;
    commit_many(&store).await;
    for value in ["on", "off"] {
        database.sql(&format!(
            "ALTER SYSTEM SET default_transaction_read_only = {value}"
        ));
        database.sql("SELECT pg_reload_conf()");
        eventually(async || {
            let mut tx = store.begin_tx().await.unwrap();
            let read_only = select(&mut tx, "current_setting('transaction_read_only')").await;
            // A rollback would replace the session while it is read-only.
            tx.commit().await.unwrap();
            read_only == value
        })
        .await;
    }
}

#[tokio::test]
async fn alternating_with_statements_adds_no_round_trips() {
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    let database = server.create_database();
    let relay = Relay::to(server.address());
    let store = Store::new(options(2).open(&relay.url(&database)).await.unwrap());
    let work = queue(&store, "work");
    let id = work.enqueue(&1, <_>::default()).await.unwrap();
    // Pinging an idle connection adds a round trip, so this returns the smallest count.
    let alternate = async || {
        let mut least = u64::MAX;
        for _ in 0..MANY {
            let before = relay.round_trips();
            store.begin_tx().await.unwrap().commit().await.unwrap();
            work.get_job(id).await.unwrap();
            least = least.min(relay.round_trips() - before);
        }
        least
    };
    commit_many(&store).await;
    assert_eq!(alternate().await, 3, "with one session");

    // With a second session, the transactions get their own and stop switching its settings.
    eventually(async || {
        let tx = store.begin_tx().await.unwrap();
        work.get_job(id).await.unwrap();
        tx.commit().await.unwrap();
        assert_eq!(alternate().await, 3, "with two sessions");
        database.sql("SELECT count(*) FROM pg_stat_activity WHERE query LIKE '%RESET ALL; '") == "1"
    })
    .await;
}
