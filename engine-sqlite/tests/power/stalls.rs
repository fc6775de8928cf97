//! While the disk is stalled, calls wait for it, and nothing else does.

use std::pin::pin;
use std::time::Duration;

use alkstore::worker::Failure;
use alkstore::{QueueOpts, Result, StopToken, Store};
use alkstore_sqlite::{Sqlite, SqliteOptions};
use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use rstest::rstest;
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::{sleep, timeout};

use crate::disk::Disk;
use crate::support::{Mode, NEWEST_ORDER, create, number, open, order, queue, until_visible};

const JOBS: &str = "SELECT count(*) FROM __alkstore_jobs";
const CLAIMED: &str = "SELECT count(*) FROM __alkstore_jobs WHERE worker_id IS NOT NULL";
/// Long enough for a call that doesn't wait for the disk.
const MOMENT: Duration = Duration::from_millis(150);

type Call = fn(&Store<Sqlite>) -> BoxFuture<'_, Result<()>>;

macro_rules! call {
    (|$store:ident| $body:expr) => {
        (|$store| Box::pin(async move { $body.map(|_| ()) })) as Call
    };
}

fn plain(store: &Store<Sqlite>) -> alkstore::Queue<Sqlite> {
    store.queue("q", QueueOpts::default()).expect("a queue")
}

#[rstest]
#[case::send(call!(|store| queue(store, "q").job(&0).send().await))]
#[case::claim(call!(|store| plain(store).claim_one("w").await))]
#[case::empty_write(call!(|store| plain(store).cancel(99).await))]
#[case::read(call!(|store| plain(store).get_job(1).await))]
#[case::lock(call!(|store| store.try_lock("l", "me", 60).await))]
#[case::commit(call!(|store| order(store).await))]
#[case::commit_without_writes(call!(|store| store.begin_tx().await?.commit().await))]
#[case::rollback(call!(|store| store.begin_tx().await?.rollback().await))]
#[case::sql_read(call!(|store| {
    let read = alkstore_sql::query_scalar::<i64>(NEWEST_ORDER).fetch_one(store).await;
    Ok(read.expect("read"))
}))]
#[tokio::test]
async fn a_call_waits_until_another_writers_commit_is_on_disk(
    #[case] call: Call,
    #[values(Mode::Default, Mode::NormalPool)] mode: Mode,
) {
    let disk = Disk::new();
    let store = create(&disk, mode).await;
    let other = open(&disk.path(), Mode::Normal).await;
    let stall = disk.stall();
    order(&other).await.expect("committed without a flush");
    let mut call = call(&store);
    assert!(timeout(MOMENT, &mut call).await.is_err(), "it didn't wait");
    drop(stall);
    call.await.expect("it succeeds");
    assert!(number(&disk.cut(None, || ()).0.path(), NEWEST_ORDER) >= 1);
}

#[tokio::test]
async fn opening_flushes_the_schema() {
    let disk = Disk::new();
    let _store = open(&disk.path(), Mode::Default).await;
    assert_eq!(number(&disk.cut(None, || ()).0.path(), JOBS), 0);
}

#[tokio::test]
async fn batched_calls_wait_for_their_flush() {
    let disk = Disk::new();
    let store = create(&disk, Mode::Default).await;
    let jobs = queue(&store, "q");
    let stall = disk.stall();
    let send = |_| {
        let jobs = jobs.clone();
        tokio::spawn(async move { jobs.job(&0).send().await })
    };
    let sends = Vec::from_iter((0..8).map(send));
    until_visible(&disk, JOBS, 8).await;
    sleep(MOMENT).await;
    assert!(!sends.iter().any(tokio::task::JoinHandle::is_finished));
    drop(stall);
    for sent in join_all(sends).await {
        sent.expect("no panic").expect("sent");
    }
}

#[rstest]
#[tokio::test]
async fn a_notification_waits_for_its_flush(#[values(false, true)] is_local: bool) {
    let disk = Disk::new();
    let store = create(&disk, Mode::Default).await;
    let sender = match is_local {
        true => store.clone(),
        false => open(&disk.path(), Mode::Normal).await,
    };
    let mut wakes = store.listen("c").await.expect("a receiver");
    let stall = disk.stall();
    tokio::spawn(async move { sender.notify("c", "x").await });
    let early = wakes.recv_timeout(2 * MOMENT).await;
    assert!(early.expect("open").is_none());
    let mut late_listener = pin!(store.listen("c"));
    assert!(timeout(MOMENT, &mut late_listener).await.is_err());
    drop(stall);
    wakes.recv().await.expect("a wake");
    let mut late_listener = late_listener.await.expect("a receiver");
    let earlier = late_listener.recv_timeout(MOMENT).await;
    assert!(earlier.expect("open").is_none());
}

#[rstest]
#[tokio::test]
async fn a_claim_that_is_dropped_during_its_flush_releases_the_job(#[values(1, 3)] claims: i64) {
    let disk = Disk::new();
    let store = create(&disk, Mode::Default).await;
    for _ in 0..claims {
        order(&store).await.expect("committed");
    }
    let (jobs, stall) = (plain(&store), disk.stall());
    tokio::select! {
        _ = join_all((0..claims).map(|_| jobs.claim_one("w"))) => panic!("they didn't wait"),
        () = until_visible(&disk, CLAIMED, claims) => {}
    }
    drop(stall);
    until_visible(&disk, CLAIMED, 0).await;
    let job = jobs.claim_one("w").await.expect("claimed").expect("a job");
    assert_eq!(job.job().attempts, 1);
}

/// The stall outlasts both the busy timeout and the lease.
#[tokio::test]
async fn a_stall_of_ten_seconds_fails_no_call_and_repeats_no_job() {
    let disk = Disk::new();
    let store = create(&disk, Mode::Default).await;
    let short_lease = QueueOpts::default().lease(Duration::from_secs(2));
    let long = store.queue("long", short_lease).expect("a queue").typed();
    let id = long.job(&0_u32).send().await.expect("sent");
    let (started, mut starts) = unbounded_channel();
    let (resumed, stop) = (StopToken::new(), StopToken::new());
    let worker = store.worker("w", (started, resumed.clone()));
    let worker = worker.handle(long.slots(2), async |attempt, _| {
        let (started, resumed) = &attempt.state;
        started.send(attempt.job().id).expect("the test waits");
        resumed.cancelled().await;
        assert!(!attempt.cancel.is_cancelled(), "the job was interrupted");
        Ok::<_, Failure>(())
    });
    let worker = tokio::spawn(worker.run(stop.clone()));
    assert_eq!(starts.recv().await, Some(id));

    let stall = disk.stall();
    let jobs = queue(&store, "q");
    let sends = join_all((0..8).map(|_| jobs.job(&0).send()));
    let orders = join_all((0..4).map(|_| order(&store)));
    let resume = sleep(Duration::from_secs(10)).map(|()| drop(stall));
    let (sends, orders, ()) = tokio::join!(sends, orders, resume);
    for result in sends.into_iter().chain(orders) {
        result.expect("it only waited");
    }
    resumed.cancel();
    until_visible(&disk, JOBS, 12).await;
    stop.cancel();
    let summary = worker.await.expect("no panic").expect("it ran");
    assert_eq!(summary.done, 1);
    assert_eq!(starts.try_recv().ok(), None, "the job ran again");
}

/// A batch with an invalid call is refused, and the others are then retried one by one.
#[tokio::test]
async fn a_call_that_is_retried_alone_does_not_time_out_in_its_flush() {
    let disk = Disk::new();
    let options = SqliteOptions::new().busy_timeout(5 * MOMENT);
    let store = Store::new(options.open(&disk.path()).await.expect("it opens"));
    let mut tx = store.begin_tx().await.expect("begun");
    let trigger = "CREATE TRIGGER refuse BEFORE INSERT ON __alkstore_jobs WHEN new.queue = 'bad'
        BEGIN SELECT RAISE(ABORT, 'refused'); END";
    let created = sqlx::raw_sql(trigger).execute(tx.connection()).await;
    created.expect("created");
    tx.commit().await.expect("committed");
    let queues = ["first", "bad", "good"].map(|name| queue(&store, name));
    let stall = disk.stall();
    let sends = join_all(queues.iter().map(|jobs| jobs.job(&0).send()));
    let (sent, ()) = tokio::join!(sends, sleep(10 * MOMENT).map(|()| drop(stall)));
    let succeeded = Vec::from_iter(sent.iter().map(Result::is_ok));
    assert_eq!(succeeded, [true, false, true], "{sent:?}");
}

/// Nothing can be written until the header of a new log is on disk.
#[tokio::test]
async fn a_stall_at_the_start_of_a_log_only_fails_writes_that_had_no_effect() {
    let disk = Disk::new();
    let options = SqliteOptions::new().busy_timeout(MOMENT);
    let store = Store::new(options.open(&disk.path()).await.expect("it opens"));
    assert_eq!(number(&disk.path(), "PRAGMA wal_checkpoint(RESTART)"), 0);
    let (jobs, stall) = (queue(&store, "q"), disk.stall());
    let sends = join_all((0..4).map(|_| jobs.job(&0).send()));
    let (sent, ()) = tokio::join!(sends, sleep(6 * MOMENT).map(|()| drop(stall)));
    let errors = Vec::from_iter(sent.into_iter().filter_map(Result::err));
    assert_eq!((errors.len(), number(&disk.path(), JOBS)), (3, 1));
    for error in errors {
        assert!(error.is_transient());
        assert!(format!("{error:#}").contains("disk"), "{error:#}");
    }
}

#[rstest]
#[tokio::test]
async fn closing_lets_a_commit_finish_its_flush(#[values(false, true)] is_unpolled: bool) {
    let disk = Disk::new();
    let store = create(&disk, Mode::Default).await;
    let stall = disk.stall();
    let mut tx = store.begin_tx().await.expect("begun");
    let sent = queue(&store, "q").job(&0).send_tx(&mut tx).await;
    sent.expect("sent");
    let mut commit = pin!(tx.commit());
    match is_unpolled {
        true => assert!(commit.as_mut().now_or_never().is_none()),
        false => assert!(timeout(MOMENT, &mut commit).await.is_err()),
    }
    tokio::join!(store.close(), sleep(MOMENT).map(|()| drop(stall)));
    commit.await.expect("committed");
    assert_eq!(number(&disk.cut(None, || ()).0.path(), JOBS), 1);
}
