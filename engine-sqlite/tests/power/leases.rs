//! Leases and time limits while the disk is stalled.

use std::sync::Arc;
use std::time::Duration;

use alkstore::worker::Failure;
use alkstore::{Error, QueueOpts, SECOND, StopToken};
use futures::FutureExt as _;
use futures::future::{OptionFuture, join_all};
use rstest::rstest;
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::{sleep, timeout};

use crate::disk::Disk;
use crate::support::{
    CLAIMED, JOBS, MOMENT, Mode, create, end_log, number, order, queue, until_visible,
};

const LEASE: Duration = Duration::from_secs(2);

/// The stall outlasts both the busy timeout and the lease.
#[rstest]
#[tokio::test]
async fn a_stall_of_ten_seconds_fails_no_call_and_repeats_no_job(
    #[values(false, true)] is_in_new_log: bool,
) {
    let disk = Disk::new();
    let store = create(&disk, Mode::Default).await;
    let long = store.queue("long", QueueOpts::default().lease(LEASE));
    let long = long.expect("a queue").typed();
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

    // A renewal that begins a new log blocks all other writes, so there are none in that case.
    let calls = if is_in_new_log { 0 } else { 6 };
    if is_in_new_log {
        end_log(&disk);
    }
    let (jobs, stall) = (queue(&store, "q"), disk.stall());
    let sends = join_all((0..calls).map(|_| jobs.job(&0).send()));
    let orders = join_all((0..calls).map(|_| order(&store)));
    let resume = sleep(10 * SECOND).map(|()| drop(stall));
    let (sends, orders, ()) = tokio::join!(sends, orders, resume);
    for result in sends.into_iter().chain(orders) {
        result.expect("it only waited");
    }
    resumed.cancel();
    until_visible(&disk, JOBS, 2 * calls).await;
    stop.cancel();
    let summary = worker.await.expect("no panic").expect("it ran");
    assert_eq!(summary.done, 1);
    assert_eq!(starts.try_recv().ok(), None, "the job ran again");
}

#[rstest]
#[tokio::test]
async fn a_last_attempt_that_is_claimed_during_a_stall_runs(#[values(false, true)] has_tx: bool) {
    let disk = Disk::new();
    let store = create(&disk, Mode::Default).await;
    let once = QueueOpts::default().lease(LEASE).max_attempts(1);
    let jobs = store.queue("once", once).expect("a queue").typed::<u32>();
    let stop = StopToken::new();
    let worker = store.worker("w", stop.clone());
    let worker = worker.handle(jobs.slots(2), async |attempt, _| {
        attempt.state.cancel();
        Ok(())
    });
    let worker = tokio::spawn(worker.run(stop));
    sleep(3 * MOMENT).await;
    let stall = disk.stall();
    // The claim commits during the send's flush, so it also has to wait for a second one.
    let resume = async {
        sleep(2 * LEASE).await;
        // This delays the job's first heartbeat.
        let _tx = OptionFuture::from(has_tx.then(|| store.begin_tx())).await;
        disk.set_flush_time(5 * MOMENT);
        drop(stall);
        sleep(LEASE).await;
    };
    tokio::join!(jobs.job(&0).send(), resume).0.expect("sent");
    let ran = timeout(10 * LEASE, worker).await.expect("the job starts");
    assert_eq!(ran.expect("no panic").expect("it ran").done, 1);
}

#[tokio::test]
async fn a_stall_does_not_give_one_job_to_two_claims() {
    let disk = Disk::new();
    let store = create(&disk, Mode::Default).await;
    let jobs = store.queue("q", QueueOpts::default().lease(SECOND));
    let jobs = jobs.expect("a queue");
    let typed = jobs.clone().typed::<u32>();
    typed.job(&0).send().await.expect("sent");
    let stall = disk.stall();
    let late = sleep(2 * SECOND + MOMENT).then(|()| jobs.claim_one("late"));
    let resume = sleep(3 * SECOND).map(|()| drop(stall));
    let (first, late, ()) = tokio::join!(jobs.claim_one("first"), late, resume);
    let has_job = [first, late].map(|claim| claim.expect("claimed").is_some());
    assert_eq!(has_job, [true, false]);
}

#[tokio::test]
async fn a_stalled_commit_does_not_count_against_the_run_limit() {
    let disk = Disk::new();
    let store = create(&disk, Mode::Default).await;
    let jobs = queue(&store, "q");
    jobs.job(&0).send().await.expect("sent");
    let ((stalls, mut stalled), stop) = (unbounded_channel(), StopToken::new());
    let worker = store.worker("w", (Arc::clone(&disk), stalls));
    let source = jobs.slots(1).run_limit(SECOND);
    let worker = (worker.abort_after(SECOND)).handle_tx(source, async |_, attempt, _| {
        let (disk, stalls) = &attempt.state;
        stalls.send(disk.stall()).ok();
        Ok(())
    });
    let worker = tokio::spawn(worker.run(stop.clone()));
    let stall = stalled.recv().await;
    sleep(3 * SECOND).await;
    drop(stall);
    stop.cancel();
    assert_eq!(worker.await.expect("no panic").expect("it ran").done, 1);
}

/// The second write finds the lock held, which pauses leases until the next write succeeds.
#[tokio::test]
async fn a_lock_is_lost_after_a_failed_flush() {
    let disk = Disk::new();
    let store = create(&disk, Mode::DefaultPool).await;
    let result = store.run_locked("books", LEASE, async |lock| {
        let (jobs, stall) = (queue(&store, "q"), disk.stall());
        disk.fail_once("sqlx");
        let second = sleep(MOMENT).then(|()| jobs.job(&0).send());
        let resume = sleep(2 * MOMENT).map(|()| drop(stall));
        let (first, _, ()) = tokio::join!(order(&store), second, resume);
        assert!(first.expect_err("it isn't on disk").is_fatal());
        let lost = timeout(10 * LEASE, lock.lost.cancelled()).await;
        Ok::<_, Error>(lost.is_ok())
    });
    assert_eq!(result.await.expect("it ran"), Some(true));
}

/// A renewal that waited for the disk would take longer than is left of its lease.
#[tokio::test]
async fn a_very_slow_disk_neither_costs_a_lock_nor_hides_its_loss() {
    let disk = Disk::new();
    let store = create(&disk, Mode::Default).await;
    let jobs = queue(&store, "q");
    let lost = store.run_locked("books", SECOND, async |lock| {
        disk.set_flush_time(Duration::from_millis(470));
        for _ in 0..6 {
            jobs.job(&0).send().await?;
        }
        assert!(!lock.lost.is_cancelled());
        let delete = alkstore_sql::query("DELETE FROM __alkstore_locks");
        delete.execute(&store).await.expect("deleted");
        for _ in 0..4 {
            jobs.job(&0).send().await?;
        }
        Ok::<_, Error>(lock.lost.is_cancelled())
    });
    assert_eq!(lost.await.expect("it ran"), Some(true));
}

/// The process may exit as soon as `run` returns. The transaction delays the release.
#[tokio::test]
async fn shutdown_during_a_claims_flush_waits_for_the_release() {
    let disk = Disk::new();
    let store = create(&disk, Mode::Default).await;
    let (jobs, stop) = (queue(&store, "q"), StopToken::new());
    let worker = store.worker("w", ());
    let worker = worker.handle(jobs.slots(4), async |_, _| Ok(()));
    let run = worker.run(stop.clone()).map(|summary| {
        summary.expect("it ran");
        let cut = disk.cut(None, || ()).0;
        [JOBS, CLAIMED].map(|sql| number(&cut.path(), sql))
    });
    let shut_down = async {
        sleep(3 * MOMENT).await;
        let stall = disk.stall();
        let sent = timeout(MOMENT, jobs.job(&0).send()).await;
        sent.expect_err("it waits");
        until_visible(&disk, CLAIMED, 1).await;
        let tx = store.begin_tx().await.expect("begun");
        stop.cancel();
        sleep(MOMENT).await;
        drop(stall);
        sleep(2 * MOMENT).await;
        drop(tx);
    };
    assert_eq!(tokio::join!(run, shut_down).0, [1, 0]);
}
