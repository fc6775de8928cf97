//! Failed flushes, and a full disk.

use std::sync::Arc;
use std::time::Duration;

use alkstore::{Error, QueueOpts, StopToken, Store};
use alkstore_sqlite::{Sqlite, SqliteOptions, Synchronous};
use futures::future::join_all;
use futures::{FutureExt as _, StreamExt as _};
use rstest::rstest;
use sqlx::SqlitePool;
use sqlx::sqlite::{SqliteConnectOptions, SqliteSynchronous};
use tokio::time::{sleep, timeout};

use crate::disk::{ANY_THREAD, Disk};
use crate::support::{
    JOBS, MOMENT, Mode, NEWEST_ORDER, create, end_log, number, open, order, queue, until_visible,
};

const LONG: Duration = Duration::from_secs(30);

fn assert_is_failed_flush(error: &Error) {
    let message = format!("{error:#}");
    assert!(error.is_fatal() && !error.is_transient(), "{message}");
    for part in ["flush", "may have taken effect", "reopen"] {
        assert!(message.contains(part), "{message}");
    }
}

async fn assert_refuses_all_calls(disk: &Disk, store: &Store<Sqlite>) {
    // Other queues can still grow, because the log's repair may recover the commit whose flush failed.
    const REFUSED_JOBS: &str = "SELECT count(*) FROM __alkstore_jobs WHERE queue = 'refused'";
    let refused = queue(store, "refused");
    let in_tx = store.with_tx(async |tx| refused.job(&0).send_tx(tx).await);
    let plain = store.queue("q", QueueOpts::default()).expect("a queue");
    for result in [
        refused.job(&0).send().await.map(drop),
        in_tx.await.map(drop),
        plain.claim_one("w").await.map(drop),
        plain.get_job(1).await.map(drop),
        store.try_lock("l", "me", 60).await.map(drop),
        store.listen("c").await.map(drop),
        store.ping().await,
    ] {
        assert_is_failed_flush(&result.expect_err("it is refused"));
    }
    let read = alkstore_sql::query_scalar::<i64>(NEWEST_ORDER);
    read.fetch_one(store).await.expect_err("it is refused");
    assert_eq!(number(&disk.path(), REFUSED_JOBS), 0);
}

#[tokio::test]
async fn a_failed_flush_fails_its_waiters_and_all_later_calls() {
    let disk = Disk::new();
    let store = create(&disk, Mode::Default).await;
    let mut wakes = store.listen("c").await.expect("a receiver");
    let (jobs, stall) = (queue(&store, "q"), disk.stall());
    disk.fail_once(ANY_THREAD);
    let sends = join_all((0..4).map(|_| jobs.job(&0).send()));
    let resume = async {
        until_visible(&disk, JOBS, 5).await;
        drop(stall);
    };
    let (notified, sends, ordered, ()) =
        tokio::join!(store.notify("c", "x"), sends, order(&store), resume);
    assert_is_failed_flush(&notified.expect_err("it isn't on disk"));
    for result in sends.into_iter().chain([ordered]) {
        assert_is_failed_flush(&result.expect_err("it isn't on disk"));
    }
    let wake = timeout(LONG, wakes.recv()).await;
    assert!(wake.expect("the receiver is closed").is_none());
    assert_refuses_all_calls(&disk, &store).await;
}

#[tokio::test]
async fn a_failed_flush_is_final_over_a_pool_that_flushes_by_itself() {
    let disk = Disk::new();
    let store = create(&disk, Mode::DefaultPool).await;
    disk.fail_once("sqlx");
    assert_is_failed_flush(&order(&store).await.expect_err("it isn't on disk"));
    assert_refuses_all_calls(&disk, &store).await;
}

#[rstest]
#[case::in_a_checkpoint("alkstore-sqlite-checkpoint")]
#[case::of_a_new_logs_header("alkstore-sqlite-new-log")]
#[tokio::test]
async fn a_failed_flush_is_final(#[case] thread: &'static str) {
    let disk = Disk::new();
    let store = create(&disk, Mode::Default).await;
    disk.fail_once(thread);
    let large = store.queue("large", QueueOpts::default()).expect("a queue");
    let (large, payload) = (large.typed(), "x".repeat(100_000));
    let fail = async {
        loop {
            match large.job(&payload).send().await {
                Ok(_) => sleep(Duration::from_millis(30)).await,
                Err(error) => break error,
            }
        }
    };
    assert_is_failed_flush(&timeout(LONG, fail).await.expect("a send fails"));
    assert_refuses_all_calls(&disk, &store).await;
}

#[rstest]
#[tokio::test]
async fn a_worker_returns_a_failed_flush(
    #[values("jobs", "transactions", "events")] source: &str,
    #[values(false, true)] has_work: bool,
) {
    let disk = Disk::new();
    let store = create(&disk, Mode::Default).await;
    let other = open(&disk.path(), Mode::Normal).await;
    let (jobs, worker) = (queue(&store, "q").slots(4), store.worker("w", ()));
    let events = store.stream("s").expect("a stream").typed::<u32>();
    let worker = match source {
        "jobs" => worker.handle(jobs, async |_, _| Ok(())),
        "transactions" => worker.handle_tx(jobs, async |_, _, _| Ok(())),
        _ => worker.handle(events.consumer("c"), async |_, _| Ok(())),
    };
    let worker = tokio::spawn(worker.run(StopToken::new()));
    sleep(Duration::from_millis(300)).await;
    disk.fail_once(ANY_THREAD);
    if has_work {
        let stream = other.stream("s").expect("a stream");
        // The worker's flush can fail before these have committed, which stops the other store too.
        if let Err(error) = order(&other).await.and(stream.publish(&0).await) {
            assert_is_failed_flush(&error);
        }
    } else {
        store.notify("c", "x").await.expect_err("it isn't on disk");
    }
    let result = timeout(LONG, worker).await.expect("the worker stops");
    assert_is_failed_flush(&result.expect("no panic").expect_err("it failed"));
}

/// Otherwise the caller would conclude that its row had been saved.
#[rstest]
#[tokio::test]
async fn a_failed_flush_replaces_a_duplicate_key_error(#[values(false, true)] with_tx: bool) {
    const INSERT: &str = "INSERT INTO orders VALUES (7)";
    let disk = Disk::new();
    let store = create(&disk, Mode::Default).await;
    let stall = disk.stall();
    disk.fail_once(ANY_THREAD);
    let insert = || alkstore_sql::query(INSERT).execute(&store);
    let retry = async {
        until_visible(&disk, NEWEST_ORDER, 7).await;
        if !with_tx {
            return insert().await.expect_err("it fails").to_string();
        }
        let result = store.with_tx(async |tx| {
            let inserted = sqlx::query(INSERT).execute(tx.connection()).await;
            inserted.map_err(|error| Error::database("inserting", error))
        });
        result.await.expect_err("it fails").to_string()
    };
    let resume = sleep(3 * MOMENT).map(|()| drop(stall));
    let (_, message, ()) = tokio::join!(insert(), retry, resume);
    assert!(message.contains("flush"), "{message}");
}

#[tokio::test]
async fn a_worker_returns_a_flush_that_fails_during_shutdown() {
    let disk = Disk::new();
    let store = create(&disk, Mode::Default).await;
    let (jobs, stop) = (queue(&store, "q"), StopToken::new());
    jobs.job(&0).send().await.expect("sent");
    let worker = store.worker("w", (Arc::clone(&disk), stop.clone()));
    let worker = worker.handle(jobs.slots(1), async |attempt, _| {
        let (disk, stop) = &attempt.state;
        stop.cancel();
        sleep(MOMENT).await;
        disk.fail_once(ANY_THREAD);
        Ok(())
    });
    assert_is_failed_flush(&worker.run(stop).await.expect_err("the ack isn't on disk"));
}

#[tokio::test]
async fn a_subscription_ends_with_a_failed_flush() {
    let disk = Disk::new();
    let store = create(&disk, Mode::Default).await;
    let stream = store.stream("s").expect("a stream");
    let subscription = stream.subscribe("c").await.expect("subscribed");
    let fail = async {
        sleep(MOMENT).await;
        disk.fail_once(ANY_THREAD);
        order(&store).await.expect_err("it isn't on disk");
    };
    let (subscribed, followed, _) = tokio::join!(
        subscription.take(2).collect::<Vec<_>>(),
        stream.follow(0).take(2).collect(),
        fail
    );
    let followed_later = stream.follow(0).take(2).collect().await;
    for items in [subscribed, followed, followed_later] {
        let [Err(error)] = &items[..] else {
            panic!("expected one error: {items:?}");
        };
        assert_is_failed_flush(error);
    }
}

#[tokio::test]
async fn a_pool_that_never_flushes_is_refused_by_default() {
    let disk = Disk::new();
    let options = SqliteConnectOptions::new().filename(disk.path());
    let options = options.create_if_missing(true);
    let pool = SqlitePool::connect_lazy_with(options.synchronous(SqliteSynchronous::Off));
    let refused = SqliteOptions::new().over_pool(pool.clone()).await;
    let error = refused.expect_err("its checkpoints lose commits");
    assert!(error.to_string().contains("synchronous=OFF"), "{error}");
    let normal = SqliteOptions::new().synchronous(Synchronous::Normal);
    normal.over_pool(pool).await.expect("it opens");
}

#[rstest]
#[tokio::test]
async fn a_full_disk_fails_writes_until_there_is_room(#[values(false, true)] is_new_log: bool) {
    let disk = Disk::new();
    let store = create(&disk, Mode::Default).await;
    let jobs = queue(&store, "q");
    if is_new_log {
        end_log(&disk);
    }
    disk.set_full(true);
    for result in [jobs.job(&0).send().await, order(&store).await] {
        let error = result.expect_err("there is no room");
        assert!(!error.is_transient());
        assert!(error.to_string().contains("is full"), "{error:#}");
    }
    store.ping().await.expect("reads go on");
    disk.set_full(false);
    order(&store).await.expect("committed");
    assert_eq!(number(&disk.cut(None, || ()).0.path(), JOBS), 1);
}
