//! Databases in memory.

use alkstore::{EnqueueOpts, QueueOpts, Store};
use alkstore_sqlite::{Sqlite, SqliteOptions};
use sqlx::Executor as _;
use sqlx::sqlite::{SqliteConnectOptions, SqlitePoolOptions};

use crate::support::{PATIENCE, chain, short_timeout};

#[tokio::test]
async fn connections_share_one_database_and_stores_do_not() {
    let one = Store::<Sqlite>::open(":memory:").await.expect("it opens");
    let two = Store::<Sqlite>::open("sqlite::memory:")
        .await
        .expect("it opens");
    let mut tx = one.begin_tx().await.expect("a transaction");
    let id = tx
        .enqueue_tx("q", EnqueueOpts::default(), "x")
        .await
        .expect("enqueued");
    tx.commit().await.expect("committed");
    let of = |store: &Store<Sqlite>| store.queue("q", QueueOpts::default()).expect("a queue");
    assert!(of(&one).get_job(id).await.expect("read").is_some());
    assert!(of(&two).get_job(id).await.expect("read").is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_readers_and_writers_succeed() {
    let store = Store::<Sqlite>::open(":memory:").await.expect("it opens");
    let stream = store.stream("s").expect("a stream");
    let writer = {
        let stream = stream.clone();
        tokio::spawn(async move {
            for number in 0..300 {
                stream.publish(&number).await.expect("published");
            }
        })
    };
    let mut last = 0;
    while last < 300 {
        for event in stream.read_since(last, 50).await.expect("read") {
            assert_eq!(event.offset, last + 1);
            last = event.offset;
        }
        tokio::task::yield_now().await;
    }
    writer.await.expect("no panic");
}

#[tokio::test]
async fn commits_through_an_application_pool_wake_receivers() {
    let options = SqliteConnectOptions::new().filename("file:/heard?vfs=memdb");
    let pool = SqlitePoolOptions::new()
        .connect_with(options)
        .await
        .expect("a pool");
    pool.execute("CREATE TABLE business (key TEXT)")
        .await
        .expect("a table");
    let engine = SqliteOptions::new()
        .over_pool(pool.clone())
        .await
        .expect("it opens");
    let store = Store::new(engine);
    let mut wakes = store.listen("prices").await.expect("a receiver");
    let mut tx = pool
        .begin_with("BEGIN IMMEDIATE")
        .await
        .expect("a transaction");
    store
        .join_tx(&mut tx)
        .notify_tx("prices", "up")
        .await
        .expect("notified");
    tx.commit().await.expect("committed");
    assert!(wakes.recv_timeout(PATIENCE).await.expect("open").is_some());
}

#[tokio::test]
async fn a_pool_in_memory_from_a_url_is_refused_with_the_cure() {
    let pool = sqlx::SqlitePool::connect("sqlite:file:/by-url?vfs=memdb")
        .await
        .unwrap();
    let error = alkstore_sqlite::SqliteOptions::new()
        .over_pool(pool)
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("SqliteConnectOptions::filename"),
        "{error}"
    );
}

/// No other connection can read while the handler's transaction is open.
#[tokio::test]
async fn a_job_that_has_waited_for_its_transaction_starts() {
    let store = Store::<Sqlite>::open(":memory:").await.unwrap();
    let queue = store.queue("q", QueueOpts::default()).unwrap().typed();
    queue.each(&[600, 0]).send().await.unwrap();
    let worker = store
        .worker("w", ())
        .handle_tx(queue.slots(2), async |_, _, millis| {
            tokio::time::sleep(std::time::Duration::from_millis(millis)).await;
            Ok(())
        });
    let drained = worker.drain_now().await.unwrap();
    assert_eq!((drained.done, drained.released), (2, 0));
}

#[tokio::test]
async fn a_call_that_an_open_transaction_blocks_names_it() {
    let store = Store::new(short_timeout().open(":memory:").await.unwrap());
    let queue = store.queue("q", QueueOpts::default()).unwrap();
    let assert_named = |error: Option<alkstore::Error>| {
        let error = error.expect("the call is blocked");
        let text = chain(&error);
        assert!(error.is_transient(), "{text}");
        assert!(
            text.contains("open transaction") && !text.contains("another process"),
            "{text}"
        );
    };
    let tx = store.begin_tx().await.unwrap();
    assert_named(queue.get_job(1).await.err());
    assert_named(store.listen("c").await.err());
    tx.rollback().await.unwrap();

    let _own = store
        .engine()
        .pool()
        .begin_with("BEGIN IMMEDIATE")
        .await
        .unwrap();
    assert_named(queue.get_job(1).await.err());
    assert_named(store.notify("c", &1).await.err());
    assert_named(store.begin_tx().await.err());
}

/// About one send in a thousand counts the workflow's signals, which a second connection couldn't do.
#[tokio::test]
async fn a_transaction_can_send_many_signals() {
    fastrand::seed(1);
    let store = Store::<Sqlite>::open(":memory:").await.unwrap();
    let queue = store.queue_of(alkstore::QueueDef::<()>::new("work"));
    let workflow = queue.workflow(queue.job(&()).send().await.unwrap());
    let mut tx = store.begin_tx().await.unwrap();
    for _ in 0..5000 {
        let sent = workflow.signal_untyped_tx(&mut tx, "tick", &()).await;
        assert_eq!(sent.unwrap(), alkstore::SignalOutcome::Live);
    }
}
