//! Operations and transactions on runtimes that stop.

use std::time::Duration;

use alkstore::{EnqueueOpts, Store};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::{Postgres, PostgresOptions};
use futures::future::{FutureExt as _, poll_immediate};
use sqlx::Executor as _;
use sqlx::postgres::PgPoolOptions;
use tokio::runtime::Runtime;

use crate::support::{database, enqueue, open_with, queue, soon, within};

/// Time limit for the cleanup after a stopped runtime.
const SOON: Duration = Duration::from_secs(5);

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
}

fn one_connection() -> PostgresOptions {
    PostgresOptions::new().pool(1).listen(false)
}

/// Runs `left` on a runtime that then stops without being dropped, with a store of one connection.
fn leave_on_stopped_runtime(database: &Database<'_>, left: impl AsyncFnOnce(Store<Postgres>)) {
    let (stops, lives) = (runtime(), runtime());
    let store = lives.block_on(open_with(database, one_connection()));
    stops.block_on(left(store.clone()));
    lives.block_on(async {
        within(SOON, enqueue(&queue(&store, "work"), 1)).await;
        let stream = store.stream("stream").unwrap();
        within(SOON, stream.publish(&1)).await.unwrap();
    });
    drop(stops);
    lives.block_on(enqueue(&queue(&store, "work"), 1));
}

#[test]
fn a_stopped_runtime_keeps_no_connection() {
    let database = database();
    leave_on_stopped_runtime(&database, async |store| {
        let mut tx = store.begin_tx().await.unwrap();
        tx.publish_tx("stream", &1).await.unwrap();
    });
    leave_on_stopped_runtime(&database, async |store| {
        let mut tx = store.begin_tx().await.unwrap();
        tx.publish_tx("stream", &1).await.unwrap();
        let sleeps = tx.connection().execute("SELECT pg_sleep(60)");
        assert!(poll_immediate(sleeps).await.is_none());
    });
    leave_on_stopped_runtime(&database, async |store| {
        let mut tx = store.begin_tx().await.unwrap();
        tx.publish_tx("stream", &1).await.unwrap();
        // The commit runs this query. Without it, the server can answer within the first poll.
        let slow = "DECLARE slow CURSOR WITH HOLD FOR SELECT pg_sleep(0.2)";
        tx.connection().execute(slow).await.unwrap();
        assert!(poll_immediate(tx.commit()).await.is_none());
    });
    leave_on_stopped_runtime(&database, async |store| {
        let claim = queue(&store, "work");
        assert!(poll_immediate(claim.get_job(1)).await.is_none());
    });
    leave_on_stopped_runtime(&database, async |store| {
        assert!(poll_immediate(store.begin_tx()).await.is_none());
    });
    // This future is not dropped either.
    let mut kept = None;
    leave_on_stopped_runtime(&database, async |store| {
        let claim = queue(&store, "work");
        let mut call = Box::pin(async move { claim.get_job(1).await });
        assert!(poll_immediate(&mut call).await.is_none());
        kept = Some(call);
    });
    leave_on_stopped_runtime(&database, async |store| {
        let work = queue(&store, "background");
        tokio::spawn(async move {
            loop {
                enqueue(&work, 1).await;
            }
        });
        tokio::time::sleep(Duration::from_millis(20)).await;
    });
}

/// It commits from any runtime, unless its connection has ended with a multi-thread one.
#[test]
fn a_transaction_outlives_a_stopped_runtime() {
    let database = database();
    let (stops, lives) = (runtime(), runtime());
    let store = lives.block_on(open_with(&database, one_connection()));
    let begin = async || {
        let mut tx = store.begin_tx().await.unwrap();
        let opts = EnqueueOpts::default();
        tx.enqueue_tx("work", opts, &1).await.unwrap();
        tx
    };
    let tx = stops.block_on(begin());
    lives.block_on(within(SOON, tx.commit())).unwrap();
    let tx = stops.block_on(begin());
    lives.block_on(within(SOON, tx.rollback())).unwrap();
    // A transaction without a running operation is never terminated.
    let tx = stops.block_on(begin());
    std::thread::sleep(Duration::from_secs(1));
    stops.block_on(tx.commit()).unwrap();

    let driven = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let tx = driven.block_on(begin());
    lives.block_on(tx.commit()).unwrap();
    let tx = driven.block_on(begin());
    drop(driven);
    let error = lives.block_on(within(SOON, tx.commit())).unwrap_err();
    assert!(error.is_transient(), "{error}");
    let jobs = queue(&store, "work");
    let claimed = lives.block_on(jobs.claim_batch("w", 9)).unwrap();
    assert_eq!(claimed.len(), 3);
}

#[test]
fn a_stopped_runtime_keeps_no_lock_over_an_applications_pool() {
    for inside in [true, false] {
        let database = database();
        let (stops, lives) = (runtime(), runtime());
        // The pool hands a connection to any runtime. Here each runtime makes the one that it uses.
        let store = lives.block_on(async {
            let pool = PgPoolOptions::new().max_connections(3);
            let pool = pool.connect_lazy(&database.url()).unwrap();
            let options = PostgresOptions::new().listen(false);
            Store::new(options.over_pool(pool).await.unwrap())
        });
        let left = stops.block_on(async {
            let mut tx = store.begin_tx().await.unwrap();
            tx.publish_tx("stream", &1).await.unwrap();
            (!inside).then_some(tx)
        });
        drop(left);
        let stream = store.stream("stream").unwrap();
        let offset = lives.block_on(within(SOON, stream.publish(&1)));
        assert_eq!(offset.unwrap(), 1);
    }
}

/// An application may drive a runtime for single calls only. Wakes that wait for the end of their interval are
/// sent nevertheless.
#[test]
fn a_runtime_that_is_no_longer_driven_delays_no_wake() {
    let database = database();
    let (stops, lives) = (runtime(), runtime());
    let (store, other) = lives.block_on(async {
        let options = || PostgresOptions::new().reread_interval(Duration::from_secs(3600));
        (
            open_with(&database, options()).await,
            open_with(&database, options()).await,
        )
    });
    let there = queue(&other, "work");
    let mut wakes = lives.block_on(there.listen()).unwrap();
    for _ in 0..3 {
        stops.block_on(async {
            enqueue(&queue(&store, "work"), 1).await;
            enqueue(&queue(&store, "work"), 2).await;
        });
        lives.block_on(async {
            let mut claimed = 0;
            while claimed < 2 {
                soon(wakes.recv()).await.expect("it is open");
                claimed += there.claim_batch("w", 9).await.unwrap().len();
            }
        });
    }
    drop(stops);
}

/// Without a runtime there are no connections: calls fail instead of panicking.
#[test]
fn calls_outside_of_a_runtime_fail() {
    let database = database();
    let runtime = runtime();
    let store = runtime.block_on(open_with(&database, PostgresOptions::new()));
    let work = queue(&store, "work");
    let calls = async {
        [
            store.begin_tx().await.map(drop),
            work.get_job(1).await.map(drop),
            work.claim_one("w").await.map(drop),
            work.listen().await.map(drop),
            store.try_lock("lock", "me", 10).await.map(drop),
            store.stream("s").unwrap().publish(&1).await.map(drop),
        ]
    };
    for failed in calls.now_or_never().expect("they end at once") {
        let error = failed.expect_err("there is no runtime");
        assert!(format!("{error:?}").contains("untime"), "{error:?}");
    }
}

/// The runtime is busy while the server commits.
#[test]
fn a_commit_on_a_busy_runtime_is_not_reported_as_rolled_back() {
    let database = database();
    let runtime = runtime();
    runtime.block_on(async {
        let store = open_with(&database, PostgresOptions::new().pool(1)).await;
        let work = queue(&store, "work");
        let waiting = tokio::spawn({
            let work = work.clone();

            async move { work.get_job(1).await }
        });
        let mut tx = store.begin_tx().await.unwrap();
        tx.enqueue_tx("work", EnqueueOpts::default(), &1)
            .await
            .unwrap();
        let blocking = async {
            // The commit has been sent by then.
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
            std::thread::sleep(Duration::from_secs(3));
        };
        let (committed, ()) = futures::join!(tx.commit(), blocking);
        waiting.await.unwrap().ok();
        let is_there = database.sql("SELECT count(*) FROM alkstore.jobs") == "1";
        match committed {
            Ok(()) => assert!(is_there),
            Err(error) => {
                let says_rolled_back = format!("{error:?}").contains("rolled back");
                assert!(!(is_there && says_rolled_back), "{error:?}");
            }
        }
    });
}
