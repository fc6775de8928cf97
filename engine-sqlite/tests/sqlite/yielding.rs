//! Bulk calls run on the caller's thread, so they must yield to other tasks between their chunks.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;

use alkstore::{JobHandle, JobState, OnConflict, QueueOpts, Store, TypedQueue};
use alkstore_sqlite::Sqlite;

use crate::support::Files;

const JOBS: usize = 2100;
/// The number of dead jobs that a bulk call lists at a time.
const PAGE: usize = 100;

/// Counts the work that a future does without yielding.
#[derive(Default)]
struct Work(AtomicUsize);

impl Work {
    fn add(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Awaits `call`, and returns its output and the most work that one poll has done.
    async fn most_per_poll<T>(&self, call: impl Future<Output = T>) -> (T, usize) {
        let mut call = pin!(call);
        let mut most = 0;
        let output = poll_fn(|cx| {
            let poll = call.as_mut().poll(cx);
            most = most.max(self.0.swap(0, Ordering::Relaxed));
            poll
        });
        (output.await, most)
    }
}

async fn filled(store: &Store<Sqlite>) -> TypedQueue<Sqlite, u8> {
    let queue = store
        .queue("q", QueueOpts::default())
        .expect("a queue")
        .typed();
    queue.each(&[0; JOBS]).send().await.expect("the jobs");
    queue
}

#[tokio::test]
async fn purging_yields_after_each_page() {
    let files = Files::new();
    let queue = filled(&files.open().await).await;
    let claimed: Vec<JobHandle<Sqlite>> = queue.claim_batch("w", 5 * 100).await.expect("a claim");
    for job in claimed {
        assert!(job.fail(None).await.expect("the job dies"));
    }
    let work = Work::default();
    let select = |is_selected| {
        let work = &work;
        move |_: &alkstore::Job| {
            work.add();
            is_selected
        }
    };
    let (requeued, most) = work
        .most_per_poll(queue.requeue_where(select(false), u64::MAX))
        .await;
    assert_eq!((requeued.expect("a scan").changed, most), (0, PAGE));
    let (purged, most) = work
        .most_per_poll(queue.purge_dead(select(true), u64::MAX))
        .await;
    assert_eq!((purged.expect("a purge").changed, most), (500, PAGE));
}

/// Each unique job is requeued in a transaction of its own.
#[tokio::test]
async fn requeuing_yields_after_each_unique_job() {
    let files = Files::new();
    let store = files.open().await;
    let queue = store.queue("q", QueueOpts::default()).expect("a queue");
    let queue = queue.typed::<u8>();
    let jobs = queue.each(&[0, 1, 2, 3, 4]);
    let jobs = jobs.unique_by(|n| n.to_string(), OnConflict::Keep);
    jobs.send().await.expect("the jobs");
    for job in queue.claim_batch("w", 5).await.expect("a claim") {
        assert!(job.fail(None).await.expect("the job dies"));
    }
    let mut requeue = pin!(queue.requeue_where(|_| true, u64::MAX));
    let mut left = 5;
    while left > 0 {
        let poll = poll_fn(|cx| Poll::Ready(requeue.as_mut().poll(cx))).await;
        let dead = queue.jobs(JobState::Dead, None, 5).await.expect("a list");
        assert!(
            left - dead.jobs.len() <= 1,
            "one poll requeued several jobs"
        );
        left = dead.jobs.len();
        assert!(poll.is_pending() || left == 0);
    }
}

#[tokio::test]
async fn a_bulk_cancel_yields_after_each_batch() {
    let files = Files::new();
    let queue = filled(&files.open().await).await;
    let work = Work::default();
    let cancel = queue.cancel_where(|_| true).on_progress(|_| work.add());
    let (counts, most) = work.most_per_poll(cancel.dry_run()).await;
    assert_eq!(
        (counts.expect("a dry run").cancelled, most),
        (JOBS as u64, 1)
    );
}

#[tokio::test]
async fn copying_yields_after_each_page() {
    let (from, to) = (Files::new(), Files::new());
    let store = from.open().await;
    filled(&store).await;
    let copy = store
        .copy_to(&to.open().await, "source")
        .await
        .expect("a copy");
    let work = Work::default();
    let (copied, most) = work.most_per_poll(copy.finish(|_| work.add())).await;
    assert_eq!(
        (copied.expect("it is complete").jobs, most),
        (JOBS as u64, 1)
    );
}
