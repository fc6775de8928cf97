//! Stores behind a pooler.

use std::time::Duration;

use alkstore::{EnqueueOpts, JobHandle, Queue, Store};
use alkstore_contract_tests::postgres_server::{PostgresServer, ServerOptions};
use alkstore_postgres::{Postgres, PostgresOptions};
use futures::future::join_all;
use rstest::rstest;
use sqlx::postgres::PgPoolOptions;
use sqlx::{Executor as _, PgPool};

use crate::bouncer::{Bouncer, Neighbours, assert_clean_session};
use crate::logs::Logs;
use crate::relay::Relay;
use crate::support::{
    assert_works, empty_database, enqueue, eventually, open_with, queue, soon, within,
};

fn options() -> PostgresOptions {
    PostgresOptions::new()
        .listen(false)
        .statement_cache(false)
        .reread_interval(Duration::from_millis(50))
}

/// Claims a job. Another task may claim the only one that the first attempt sees.
async fn claim(queue: &Queue<Postgres>) -> JobHandle<Postgres> {
    loop {
        if let Some(claim) = soon(queue.claim_one("w")).await.unwrap() {
            return claim;
        }
    }
}

/// Runs all mechanisms on several stores at once.
async fn assert_all_works(stores: &[Store<Postgres>]) {
    let mut events = stores[0]
        .stream("stream")
        .unwrap()
        .subscribe("c")
        .await
        .unwrap();
    let tasks = stores.iter().enumerate().flat_map(|(n, store)| {
        (0..4).map(move |m| {
            let (store, number) = (store.clone(), i64::try_from(n * 4 + m).unwrap());
            tokio::spawn(async move {
                for _ in 0..10 {
                    enqueue(&queue(&store, "work"), number).await;
                    store
                        .stream("stream")
                        .unwrap()
                        .publish(&number)
                        .await
                        .unwrap();
                    let claim = claim(&queue(&store, "work")).await;
                    let mut tx = store.begin_tx().await.unwrap();
                    tx.publish_tx("stream", &number).await.unwrap();
                    tx.enqueue_tx("other", EnqueueOpts::default(), &number)
                        .await
                        .unwrap();
                    assert!(tx.ack_tx(&claim).await.unwrap());
                    tx.commit().await.unwrap();
                }
            })
        })
    });
    for task in join_all(tasks.collect::<Vec<_>>()).await {
        task.unwrap();
    }
    for offset in 1..=i64::try_from(stores.len()).unwrap() * 4 * 10 * 2 {
        assert_eq!(soon(events.recv()).await.unwrap().unwrap().offset, offset);
    }
    let lock = stores[0].try_lock("lock", "me", 10).await.unwrap().unwrap();
    assert!(
        stores[1]
            .try_lock("lock", "you", 10)
            .await
            .unwrap()
            .is_none()
    );
    assert!(lock.release().await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn all_works_without_session_state() {
    let database = empty_database();
    let stores = [
        open_with(&database, options()).await,
        open_with(&database, options()).await,
    ];
    assert_all_works(&stores).await;
    assert_eq!(
        database.sql("SELECT count(*) FROM alkstore.jobs WHERE queue = 'work'"),
        "0"
    );
}

/// The pooler has fewer sessions than callers. A listening session that bypasses it wakes
/// receivers.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
async fn all_works_through_pgbouncer_in_transaction_mode() {
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    let database = server.create_database();
    let bouncer = Bouncer::before(&database, "transaction");
    let open = || async { Store::new(options().open(&bouncer.url).await.unwrap()) };
    let stores = [open().await, open().await];
    assert_all_works(&stores).await;
    let past = PostgresOptions::new()
        .statement_cache(false)
        .listener_url(&database.url())
        .reread_interval(Duration::from_secs(1000));
    let store = Store::new(past.open(&bouncer.url).await.unwrap());
    let mut wakes = queue(&store, "heard").listen().await.unwrap();
    enqueue(&queue(&stores[0], "heard"), 1).await;
    assert!(soon(wakes.recv()).await.is_some());
}

/// Settings in the URL stay an error.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
async fn settings_that_a_pooler_refuses_are_set_later() {
    let Some(server) = PostgresServer::start_or_skip(&ServerOptions::new()) else {
        return;
    };
    let database = server.create_database();
    let bouncer = Bouncer::before(&database, "session");
    let options = || PostgresOptions::new().listen(false).pool(2);
    let url = format!("{}&session_pooler=true", bouncer.url);
    let store = Store::new(options().open(&url).await.unwrap());
    let work = queue(&store, "work");
    enqueue(&work, 1).await;
    let mut tx = store.begin_tx().await.unwrap();
    tx.enqueue_tx("work", EnqueueOpts::default(), &2)
        .await
        .unwrap();
    tx.commit().await.unwrap();
    assert_eq!(work.claim_batch("w", 3).await.unwrap().len(), 2);
    let url = format!("{}&options[jit]=off", bouncer.url);
    let error = options().open(&url).await.unwrap_err();
    assert!(!error.is_transient(), "{error}");
    assert!(
        format!("{error:#}").contains("a pooler refused this setting"),
        "{error}"
    );
}

#[tokio::test]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
async fn transactions_keep_their_abilities_behind_an_undeclared_session_pooler() {
    let database = empty_database();
    let bouncer = Bouncer::before(&database, "session\ndefault_pool_size = 5");
    let options = PostgresOptions::new().pool(1);
    let store = Store::new(options.open(&bouncer.url).await.unwrap());
    for _ in 0..3 {
        let mut tx = store.begin_tx().await.unwrap();
        let uses = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; SELECT pg_export_snapshot();
            SELECT WHERE 1 / (current_setting('work_mem') <> '77MB')::int = 1; SET work_mem = '77MB'";
        tx.connection().execute(uses).await.unwrap();
        tx.commit().await.unwrap();
        enqueue(&queue(&store, "work"), 1).await;
    }
}

#[tokio::test]
async fn all_works_without_any_wake() {
    let database = empty_database();
    let store = open_with(&database, options()).await;
    let mut events = store
        .stream("stream")
        .unwrap()
        .subscribe("c")
        .await
        .unwrap();
    let mut wakes = queue(&store, "work").listen().await.unwrap();
    database.sql(
        "INSERT INTO alkstore.streams (name, head) VALUES ('stream', 1);
         INSERT INTO alkstore.events SELECT id, 1, 0, NULL, '1' FROM alkstore.streams;
         INSERT INTO alkstore.jobs (queue, priority, run_at, max_attempts, created_at,
             visibility_timeout_s, backoff_base_s, payload)
         VALUES ('work', 0, 0, 1, 0, 300, 5, '1')",
    );
    assert_eq!(soon(events.recv()).await.unwrap().unwrap().offset, 1);
    eventually(async || {
        soon(wakes.recv()).await.unwrap();
        queue(&store, "work")
            .claim_one("w")
            .await
            .unwrap()
            .is_some()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
async fn opens_through_a_busy_pooler_disturb_no_other_client() {
    for order in ["transaction", "transaction\nserver_round_robin = 1"] {
        let database = empty_database();
        let bouncer = Bouncer::before(&database, order);
        let _others = Neighbours::start(&database, &bouncer, Duration::ZERO);
        for n in 0..40 {
            let engine = match n % 3 {
                0 => PostgresOptions::new().open(&bouncer.url).await,
                1 => options().open(&bouncer.url).await,
                _ => {
                    PostgresOptions::new()
                        .over_pool(PgPool::connect_lazy(&bouncer.url).unwrap())
                        .await
                }
            };
            let store = Store::new(engine.unwrap());
            // The calls of `alkstore doctor`.
            store.stats().await.unwrap();
            if n < 3 {
                assert_works(&store).await;
            }
            store.close().await;
        }
    }
}

#[tokio::test]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
async fn behind_a_transaction_pooler_a_store_warns_once_and_polls() {
    let (database, log) = (empty_database(), Logs::warnings());
    let bouncer = Bouncer::before(&database, "transaction");
    for (n, options) in [
        PostgresOptions::new(),
        PostgresOptions::new().listener_url(&bouncer.url),
    ]
    .into_iter()
    .enumerate()
    {
        let store = Store::new(options.open(&bouncer.url).await.unwrap());
        for name in ["one", "two"] {
            let mut wakes = queue(&store, name).listen().await.unwrap();
            assert!(within(Duration::from_secs(3), wakes.recv()).await.is_some());
        }
        assert_eq!(log.count("the store will poll"), n + 1);
    }
}

#[tokio::test]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
async fn statements_have_their_planner_settings_behind_any_pooler() {
    let ignoring = "session\nignore_startup_parameters = options";
    for (mode, parameter, listening) in [
        ("session", "&session_pooler=true", 1),
        (ignoring, "&session_pooler=true", 1),
        ("session", "", 1),
        ("transaction", "", 0),
    ] {
        let database = empty_database();
        let bouncer = Bouncer::before(&database, &format!("{mode}\ndefault_pool_size = 5"));
        let url = format!("{}{parameter}", bouncer.url);
        let store = Store::<Postgres>::open(&url).await.unwrap();
        database.sql(
            "ALTER TABLE alkstore.jobs ADD seen text DEFAULT current_setting('enable_seqscan')",
        );
        let _wakes = queue(&store, "work").listen().await.unwrap();
        for _ in 0..2 {
            enqueue(&queue(&store, "work"), 1).await;
            store.begin_tx().await.unwrap().commit().await.unwrap();
        }
        assert_eq!(
            database.sql("SELECT DISTINCT seen FROM alkstore.jobs"),
            "off",
            "{mode}"
        );
        assert_eq!(
            store.stats().await.unwrap().facts["listening"],
            listening,
            "{mode}"
        );
    }
}

#[tokio::test]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
async fn business_sql_works_behind_a_transaction_pooler() {
    use sqlx::Row as _;

    let database = empty_database();
    database.sql("CREATE TYPE early AS ENUM ('paid'); CREATE DOMAIN cents AS int NOT NULL");
    let bouncer = Bouncer::before(&database, "transaction");
    let _others = Neighbours::start(&database, &bouncer, Duration::ZERO);
    let store = Store::<Postgres>::open(&bouncer.url).await.unwrap();
    let read = async |text: &'static str, persistent| {
        let mut tx = store.begin_tx().await.unwrap();
        let row = sqlx::query(text)
            .bind("paid")
            .persistent(persistent)
            .fetch_one(tx.connection())
            .await;
        assert_eq!(row.unwrap().get_unchecked::<&str, _>(0), "paid");
        tx.commit().await.unwrap();
    };
    join_all((0..20).map(|_| read("SELECT $1::early, ARRAY[$1::early]", true))).await;
    // The guide's recipe for a type that is younger than the connection.
    database.sql("CREATE TYPE late AS ENUM ('paid')");
    read("SELECT $1::late", false).await;
}

#[tokio::test]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
async fn a_dropped_statement_is_cancelled_behind_a_transaction_pooler() {
    let database = empty_database();
    let bouncer = Bouncer::before(&database, "transaction");
    let store = Store::<Postgres>::open(&bouncer.url).await.unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    let sleeps = async |count| {
        database.sql("SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'") == count
    };
    tokio::select! {
        ended = sqlx::raw_sql("SELECT pg_sleep(600)").execute(tx.connection()) => panic!("{ended:?}"),
        () = eventually(async || sleeps("1").await) => {}
    }
    drop(tx);
    eventually(async || sleeps("0").await).await;
}

const ASSUMED_SHARED: &str = "assuming that the pooler shares sessions";

/// Opens a store, and returns whether it uses `LISTEN`.
async fn listens(opening: impl Future<Output = alkstore::Result<Postgres>>) -> bool {
    let store = Store::new(opening.await.unwrap());
    let _wakes = queue(&store, "work").listen().await.unwrap();
    let listening = store.stats().await.unwrap().facts["listening"];
    store.close().await;
    listening == 1
}

/// Each pooler has one idle session, so a connection always gets the same backend.
#[rstest]
#[case::url("url", "")]
#[case::pool("pool", "")]
#[case::listener_url("listener_url", "")]
#[case::reset_after_each_transaction("url", "server_reset_query_always = 1")]
#[tokio::test]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
async fn transaction_poolers_behind_one_address_share_sessions(
    #[case] opened_by: &str,
    #[case] setting: &str,
) {
    let (database, log) = (empty_database(), Logs::warnings());
    let mode = format!("transaction\ndefault_pool_size = 1\n{setting}");
    let bouncers = [(); 2].map(|()| Bouncer::before(&database, &mode));
    let (url, options) = (balance(&bouncers).url(&database), PostgresOptions::new());
    let engine = match opened_by {
        "url" => options.open(&url).await,
        "pool" => options.over_pool(PgPool::connect_lazy(&url).unwrap()).await,
        _ => options.listener_url(&url).open(&database.url()).await,
    };
    let store = Store::new(engine.unwrap());
    let work = queue(&store, "work");
    let _wakes = work.listen().await.unwrap();
    join_all((0..10).map(|number| enqueue(&work, number))).await;
    assert_eq!(work.claim_batch("w", 20).await.unwrap().len(), 10);
    for bouncer in &bouncers {
        assert_clean_session(bouncer).await;
    }
    assert_eq!(log.count("the store will poll"), 1);
    if setting.is_empty() {
        let expected = usize::from(opened_by != "listener_url");
        assert_eq!(log.count(ASSUMED_SHARED), expected);
    }
}

/// These settings reach the server in the pooler's startup message, as if they were the client's.
#[tokio::test]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
async fn a_pooler_with_startup_settings_is_not_taken_for_the_server() {
    let database = empty_database();
    let mode = format!(
        "transaction\n[databases]\n{} = host=127.0.0.1 port={} user=postgres \
         client_encoding=UTF8 datestyle=ISO",
        database.name(),
        database.server().address().1,
    );
    let bouncer = Bouncer::before(&database, &mode);
    let pool = PgPool::connect_lazy(&bouncer.url).unwrap();
    assert!(!listens(PostgresOptions::new().over_pool(pool)).await);
}

#[tokio::test]
async fn a_pool_that_changes_settings_is_not_taken_for_a_pooler() {
    let (database, log) = (empty_database(), Logs::warnings());
    let pool = PgPoolOptions::new().after_connect(|connection, _| {
        Box::pin(async move {
            let settings = "SET application_name = shop; SET datestyle = ISO";
            connection.execute(settings).await.map(drop)
        })
    });
    let pool = pool.connect_lazy(&database.url()).unwrap();
    assert!(listens(PostgresOptions::new().over_pool(pool)).await);
    assert_eq!(log.count(ASSUMED_SHARED), 0);
}

#[tokio::test]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
async fn an_undeclared_session_pooler_still_delivers_notifications() {
    let (database, log) = (empty_database(), Logs::warnings());
    let bouncers = [(); 2].map(|()| Bouncer::before(&database, "session\ndefault_pool_size = 9"));
    let url = balance(&bouncers).url(&database);
    let store = Store::<Postgres>::open(&url).await.unwrap();
    assert_works(&store).await;
    let mut news = store.listen("news").await.unwrap();
    database.sql("NOTIFY news, '1'");
    assert!(soon(news.recv()).await.is_some());
    assert_eq!(store.stats().await.unwrap().facts["listening"], 1);
    let options = PostgresOptions::new().listener_url(&url);
    assert!(listens(options.open(&database.url())).await);
    assert_eq!(log.count(ASSUMED_SHARED), 1);
}

/// With this reset query, nothing shows that this pooler is in session mode.
#[tokio::test]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
async fn a_declared_pooler_mode_is_trusted() {
    let (database, log) = (empty_database(), Logs::warnings());
    let mode = "session\ndefault_pool_size = 9\nserver_reset_query = DEALLOCATE ALL; RESET ALL; UNLISTEN *";
    let bouncer = Bouncer::before(&database, mode);
    let declared = format!("{}&session_pooler=true", bouncer.url);
    let session = PostgresOptions::new().session_pooler(true);
    let transaction = PostgresOptions::new().session_pooler(false);
    let pool = PgPool::connect_lazy(&bouncer.url).unwrap();
    assert!(listens(session.clone().over_pool(pool)).await);
    assert!(listens(session.open(&bouncer.url)).await);
    assert!(listens(PostgresOptions::new().open(&declared)).await);
    assert!(!listens(transaction.clone().open(&declared)).await);
    assert!(listens(transaction.listener_url(&declared).open(&bouncer.url)).await);
    assert_eq!(log.count(ASSUMED_SHARED), 0);
}

/// Puts the poolers behind one address.
fn balance(bouncers: &[Bouncer]) -> Relay {
    let address = |bouncer: &Bouncer| ("127.0.0.1".to_owned(), bouncer.port);
    Relay::balancing(bouncers.iter().map(address).collect())
}
