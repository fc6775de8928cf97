//! How many flushes there are, and which threads wait for them.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use alkstore::worker::{Attempt, Failure};
use alkstore::{QueueOpts, StopToken, Tx};
use alkstore_sqlite::Sqlite;
use futures::FutureExt as _;
use futures::future::join_all;
use rstest::rstest;
use tokio::time::{sleep, timeout};

use crate::disk::Disk;
use crate::support::{
    JOBS, Mode, NEWEST_ORDER, ORDER, create, end_log, number, open, order, queue, until_visible,
};

/// Also stops the worker if an earlier order has committed, but isn't on disk yet.
async fn insert_order(
    tx: &mut Tx<Sqlite>,
    (disk, stop): &(Arc<Disk>, StopToken),
) -> Result<(), Failure> {
    if number(&disk.path(), NEWEST_ORDER) > number(&disk.cut(None, || ()).0.path(), NEWEST_ORDER) {
        stop.cancel();
    }
    sqlx::query(ORDER).execute(tx.connection()).await?;
    Ok(())
}

#[rstest]
#[tokio::test]
async fn concurrent_transactions_share_a_flush(
    #[values(Mode::Default, Mode::NormalPool)] mode: Mode,
) {
    let disk = Disk::new();
    let store = create(&disk, mode).await;
    let (before, stall) = (disk.flushes(), disk.stall());
    let resume = async {
        until_visible(&disk, NEWEST_ORDER, 10).await;
        drop(stall);
    };
    let (orders, ()) = tokio::join!(join_all((0..10).map(|_| order(&store))), resume);
    assert!(orders.iter().all(Result::is_ok));
    assert!(disk.flushes() - before <= 2);
}

#[rstest]
#[tokio::test]
async fn a_handler_starts_while_the_previous_one_waits_for_its_flush(
    #[values("slots", "queues", "per_commit", "batches", "steps", "consumers")] source: &str,
) {
    const BACKLOG: [u32; 300] = [0; 300];
    let disk = Disk::new();
    let store = create(&disk, Mode::Default).await;
    let events = store.stream("s").expect("a stream").typed::<u32>();
    events.each(&BACKLOG).send().await.expect("published");
    let stop = StopToken::new();
    let mut worker = store.worker("w", (Arc::clone(&disk), stop.clone()));
    for name in ["a", "b", "c"] {
        let jobs = queue(&store, name);
        jobs.each(&BACKLOG).send().await.expect("sent");
        let run = async |tx: &mut Tx<Sqlite>, attempt: Attempt<_>, _| {
            insert_order(tx, &attempt.state).await
        };
        worker = match source {
            "slots" if name != "a" => worker,
            "slots" => worker.handle_tx(jobs.slots(3), run),
            "queues" => worker.handle_tx(jobs.slots(1), run),
            "per_commit" => worker.handle_tx(jobs.slots(1).per_commit(2), run),
            "batches" => worker.handle_tx(jobs.batches(2), async |tx, batch, _| {
                insert_order(tx, &batch.state).await
            }),
            "steps" => worker.handle(jobs.slots(1), async |run, _| {
                let state = run.state.clone();
                let step = async move |tx: &mut Tx<Sqlite>| insert_order(tx, &state).await;
                run.step_tx("insert", step).await
            }),
            _ => worker.handle_tx(events.consumer(name), async |tx, event, _| {
                insert_order(tx, &event.state).await
            }),
        };
    }
    disk.set_flush_time(Duration::from_millis(100));
    let ran = timeout(Duration::from_secs(20), worker.run(stop)).await;
    ran.expect("a handler stops the worker").expect("it ran");
}

#[tokio::test]
async fn a_quiet_database_needs_no_flush() {
    let disk = Disk::new();
    let store = create(&disk, Mode::Default).await;
    let jobs = store.queue("q", QueueOpts::default()).expect("a queue");
    let before = disk.flushes();
    for _ in 0..20 {
        assert!(jobs.get_job(1).await.expect("read").is_none());
        assert!(jobs.claim_one("w").await.expect("claimed").is_none());
    }
    assert_eq!(disk.flushes(), before);
}

#[rstest]
#[tokio::test]
async fn commits_without_changes_need_no_flush(
    #[values(Mode::Default, Mode::DefaultPool)] mode: Mode,
) {
    let disk = Disk::new();
    let store = create(&disk, mode).await;
    let commit = async || store.begin_tx().await?.commit().await;
    // This one may cover the previous commit.
    commit().await.expect("committed");
    let before = disk.flushes();
    commit().await.expect("committed");
    assert_eq!(disk.flushes(), before);
}

#[rstest]
#[case(Mode::Default, 20)]
#[case(Mode::DefaultPool, 20)]
#[case(Mode::Normal, 0)]
#[tokio::test]
async fn a_lone_write_needs_at_most_one_flush(#[case] mode: Mode, #[case] flushes: usize) {
    let disk = Disk::new();
    let store = create(&disk, mode).await;
    let before = disk.flushes();
    for _ in 0..10 {
        order(&store).await.expect("committed");
        queue(&store, "q").job(&0).send().await.expect("sent");
    }
    assert_eq!(disk.flushes() - before, flushes);
}

#[rstest]
#[tokio::test]
async fn the_callers_thread_never_flushes(#[values(Mode::Default, Mode::DefaultPool)] mode: Mode) {
    let disk = Disk::new();
    let store = open(&disk.path(), mode).await;
    let large = store.queue("large", QueueOpts::default()).expect("a queue");
    let (large, payload) = (large.typed(), "x".repeat(200_000));
    for _ in 0..20 {
        large.job(&payload).send().await.expect("sent");
        sleep(Duration::from_millis(20)).await;
    }
    // The next write deletes these statistics, unless that would begin the log.
    let analyzed = sqlx::raw_sql("ANALYZE")
        .execute(store.engine().pool())
        .await;
    analyzed.expect("analyzed");
    end_log(&disk);
    sleep(Duration::from_millis(150)).await;
    large.job(&payload).send().await.expect("sent");
    store.close().await;

    let flushes = disk.flushes_by_thread();
    let caller = std::thread::current();
    assert_eq!(flushes.get(caller.name().expect("a name")), None);
    assert!(flushes.values().sum::<usize>() > 21, "{flushes:?}");
}

#[test]
fn a_send_outside_of_a_runtime_is_durable() {
    let disk = Disk::new();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let store = runtime.block_on(create(&disk, Mode::Default));
    let (jobs, stall) = (queue(&store, "q"), disk.stall());
    std::thread::scope(|threads| {
        // The second send arrives while the first waits for its flush.
        for sent in 1..=2 {
            // Without a runtime, a send fails if the first one hasn't released the writer lock yet.
            threads.spawn(|| while poll_until_ready(jobs.job(&0).send()).is_err() {});
            runtime.block_on(until_visible(&disk, JOBS, sent));
        }
        drop(stall);
    });
    assert_eq!(number(&disk.cut(None, || ()).0.path(), JOBS), 2);
}

fn poll_until_ready<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    loop {
        match future.as_mut().now_or_never() {
            Some(output) => return output,
            None => std::thread::sleep(Duration::from_millis(1)),
        }
    }
}
