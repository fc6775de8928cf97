//! While the disk is stalled, calls wait for it, and nothing else does.

use std::pin::pin;

use alkstore::{OnConflict, QueueOpts, Result, Store};
use alkstore_sqlite::{Sqlite, SqliteOptions};
use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use rstest::rstest;
use tokio::time::{sleep, timeout};

use crate::disk::Disk;
use crate::support::{
    CLAIMED, JOBS, MOMENT, Mode, NEWEST_ORDER, create, end_log, number, open, order, queue,
    until_visible,
};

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

/// The client retries a send that has timed out. The retry changes nothing, so SQLite wouldn't flush it.
#[rstest]
#[tokio::test]
async fn a_repeated_unique_send_waits_for_the_first(
    #[values(Mode::Default, Mode::DefaultPool)] mode: Mode,
) {
    let disk = Disk::new();
    let store = create(&disk, mode).await;
    let (jobs, _stall) = (queue(&store, "q"), disk.stall());
    let job = || jobs.job(&0).unique("key", OnConflict::Keep);
    timeout(MOMENT, job().send()).await.expect_err("it waits");
    let retry = store.with_tx(async |tx| job().send_tx(tx).await);
    timeout(2 * MOMENT, retry).await.expect_err("it waits too");
}

/// The trigger makes a batch outlast the deadlines of the calls that it has taken.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_call_does_not_time_out_while_another_thread_commits_it() {
    let disk = Disk::new();
    let options = SqliteOptions::new().busy_timeout(4 * MOMENT);
    let store = Store::new(options.open(&disk.path()).await.expect("it opens"));
    let mut tx = store.begin_tx().await.expect("begun");
    let trigger =
        "CREATE TRIGGER slow BEFORE INSERT ON __alkstore_jobs WHEN new.queue = 'slow' BEGIN
            SELECT count(*) FROM (WITH RECURSIVE n(i) AS (
                SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2000000) SELECT i FROM n);
        END";
    let created = sqlx::raw_sql(trigger).execute(tx.connection()).await;
    created.expect("created");
    let mut sends = Vec::new();
    for name in ["first", "slow", "slow", "slow"] {
        let jobs = queue(&store, name);
        sends.push(tokio::spawn(async move { jobs.job(&0).send().await }));
        sleep(MOMENT / 5).await;
    }
    tx.commit().await.expect("committed");
    let mut sent = 0;
    for result in join_all(sends).await {
        sent += i64::from(result.expect("no panic").is_ok());
    }
    store.close().await;
    assert_eq!(number(&disk.path(), JOBS), sent);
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
    end_log(&disk);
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

#[tokio::test]
async fn a_write_that_waits_for_a_stalled_transaction_blames_the_disk() {
    let disk = Disk::new();
    let store = create(&disk, Mode::DefaultPool).await;
    let (jobs, stall) = (queue(&store, "q"), disk.stall());
    let send = async {
        sleep(2 * MOMENT).await;
        let sent = jobs.job(&0).send().await;
        drop(stall);
        sent
    };
    let (ordered, sent) = tokio::join!(order(&store), send);
    ordered.expect("committed");
    let error = sent.expect_err("it times out");
    assert!(format!("{error:#}").contains("disk"), "{error:#}");
}

/// In a new log, the commit only asks for its flush after the store has been closed.
#[rstest]
#[tokio::test]
async fn closing_lets_a_commit_finish(#[values(false, true)] is_in_new_log: bool) {
    let disk = Disk::new();
    let store = create(&disk, Mode::Default).await;
    if is_in_new_log {
        end_log(&disk);
    }
    let stall = disk.stall();
    let mut tx = store.begin_tx().await.expect("begun");
    let sent = queue(&store, "q").job(&0).send_tx(&mut tx).await;
    sent.expect("sent");
    let mut commit = pin!(tx.commit());
    assert!(timeout(MOMENT, &mut commit).await.is_err());
    tokio::join!(store.close(), sleep(MOMENT).map(|()| drop(stall)));
    commit.await.expect("committed");
    assert_eq!(number(&disk.cut(None, || ()).0.path(), JOBS), 1);
}
