//! Tests that batched calls give the same results as sequential calls, with fewer commits.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use alkstore::engine::Open as _;
use alkstore::{EnqueueOpts, JobHandle, OnConflict, Queue, QueueOpts, Store};
use futures::future::{BoxFuture, join_all, poll_immediate};
use rusqlite::Connection;
use tempfile::TempDir;

use super::*;
use crate::writer_lock::WriterGuard;

const CALLS: usize = 64;

struct TestStore {
    store: Store<Sqlite>,
    queue: Queue<Sqlite>,
    _folder: TempDir,
}

impl TestStore {
    async fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("together.db");
        let engine = Sqlite::open(path.to_str().expect("a path")).await;
        let store = Store::new(engine.expect("it opens"));
        Self {
            queue: queue(&store, "q"),
            store,
            _folder: folder,
        }
    }

    async fn lock_writer(&self) -> WriterGuard {
        let backoff = Backoff::new(Duration::from_secs(10));
        let database = self.store.engine().database();
        let guard = database.lock_writer("testing", &backoff).await;
        guard.expect("the writer lock")
    }

    /// Runs `body` on the write connection.
    async fn on_writer<T>(&self, body: impl FnOnce(&mut Connection) -> T) -> T {
        let guard = self.lock_writer().await;
        let writer = &mut *guard.writer();
        body(writer.connection.as_mut().expect("an open connection"))
    }

    /// Counts the commits from now on.
    async fn commits(&self) -> Arc<AtomicUsize> {
        let count = Arc::new(AtomicUsize::new(0));
        let counting = Arc::clone(&count);
        let hook = move || {
            counting.fetch_add(1, Ordering::SeqCst);
            false
        };
        self.on_writer(|connection| connection.commit_hook(Some(hook)))
            .await
            .expect("a hook");
        count
    }

    /// Makes calls while the writer lock is held, so that all after the first share a batch.
    async fn run_batched<T>(&self, calls: Vec<impl Future<Output = T>>) -> Vec<T> {
        let held = self.lock_writer().await;
        let mut calls: Vec<_> = calls.into_iter().map(Box::pin).collect();
        for call in &mut calls {
            assert!(poll_immediate(call).await.is_none(), "it does not wait");
        }
        drop(held);
        join_all(calls).await
    }

    async fn enqueue(&self, queue: &str) -> Result<i64> {
        let queue = self::queue(&self.store, queue);
        queue.enqueue("x", EnqueueOpts::default()).await
    }

    async fn fill(&self, jobs: usize) {
        let batch = vec!["x"; jobs];
        let queue = self.queue.clone().typed();
        queue.each(&batch).send().await.expect("enqueued");
    }

    /// Makes inserts into the queue `refused` fail immediately, and those into `owing` at commit.
    async fn add_triggers(&self) {
        let refuse = "CREATE TABLE known (id INTEGER PRIMARY KEY);
             CREATE TABLE owed (
                 id INTEGER REFERENCES known (id) DEFERRABLE INITIALLY DEFERRED);
             CREATE TRIGGER refuse BEFORE INSERT ON __alkstore_jobs WHEN new.queue = 'refused'
             BEGIN SELECT raise(ABORT, 'refused'); END;
             CREATE TRIGGER owe AFTER INSERT ON __alkstore_jobs WHEN new.queue = 'owing'
             BEGIN INSERT INTO owed VALUES (1); END;
             PRAGMA foreign_keys = ON;";
        self.on_writer(|connection| connection.execute_batch(refuse))
            .await
            .expect("triggers");
    }

    /// Enqueues one job per entry concurrently, and returns which calls succeeded.
    async fn enqueue_batched(&self, queues: [&str; 5]) -> Vec<bool> {
        let calls = queues
            .map(|queue| self.enqueue(queue))
            .into_iter()
            .collect();
        let results = self.run_batched(calls).await;
        results.iter().map(Result::is_ok).collect()
    }

    async fn jobs(&self) -> i64 {
        let count = "SELECT count(*) FROM __alkstore_jobs";
        self.on_writer(|connection| connection.query_row(count, [], |row| row.get(0)))
            .await
            .expect("a count")
    }
}

fn queue(store: &Store<Sqlite>, name: &str) -> Queue<Sqlite> {
    store.queue(name, QueueOpts::default()).expect("a queue")
}

/// Allows two commits, because the first call may commit alone.
fn at_most_two(commits: &AtomicUsize) {
    let commits = commits.swap(0, Ordering::SeqCst);
    assert!((1..=2).contains(&commits), "{commits} commits");
}

fn all_of<T>(results: Vec<Result<T>>) -> Vec<T> {
    let all: Result<_> = results.into_iter().collect();
    all.expect("each is done")
}

#[tokio::test]
async fn many_calls_are_two_commits_at_most() {
    let store = TestStore::new().await;
    let stream = store.store.stream("s").expect("a stream");
    let commits = store.commits().await;

    let calls = (0..CALLS).map(|_| store.enqueue("q")).collect();
    let ids = all_of(store.run_batched(calls).await);
    at_most_two(&commits);
    assert!(ids.is_sorted_by(|one, next| *next == one + 1), "{ids:?}");

    let calls = (0..CALLS).map(|_| stream.publish("x")).collect();
    let offsets = all_of(store.run_batched(calls).await);
    at_most_two(&commits);
    let in_order: Vec<_> = (1..).take(CALLS).collect();
    assert_eq!(offsets, in_order);

    let calls = (0..CALLS).map(|_| store.queue.claim_one("w")).collect();
    let claimed = all_of(store.run_batched(calls).await);
    at_most_two(&commits);
    let claimed: Vec<JobHandle<Sqlite>> = claimed.into_iter().flatten().collect();
    assert!(claimed.iter().map(|job| job.id).eq(ids));

    let acks = claimed.into_iter().map(JobHandle::ack).collect();
    let acked = all_of(store.run_batched(acks).await);
    at_most_two(&commits);
    assert_eq!(acked, [true; CALLS]);
    assert_eq!(store.jobs().await, 0);
}

#[tokio::test]
async fn a_call_that_fails_does_not_fail_the_others() {
    let store = TestStore::new().await;
    store.add_triggers().await;
    let done = store.enqueue_batched(["q", "q", "refused", "q", "r"]).await;
    assert_eq!(done, [true, true, false, true, true]);
    assert_eq!(store.jobs().await, 4);
}

#[tokio::test]
async fn a_failed_commit_fails_the_whole_batch_without_a_retry() {
    let store = TestStore::new().await;
    store.add_triggers().await;
    let done = store.enqueue_batched(["q", "q", "owing", "q", "r"]).await;
    assert_eq!(done, [true, false, false, false, false]);
    assert_eq!(store.jobs().await, 1);
    // The connection can still write.
    store.enqueue("q").await.expect("enqueued");
    assert_eq!(store.jobs().await, 2);
}

#[tokio::test]
async fn a_dropped_call_does_not_affect_the_others() {
    let store = TestStore::new().await;
    let held = store.lock_writer().await;
    let mut calls: Vec<_> = (0..9).map(|_| Box::pin(store.enqueue("q"))).collect();
    for call in &mut calls {
        assert!(poll_immediate(call).await.is_none(), "it does not wait");
    }
    // The last one, one in the middle, and the first.
    for index in [8, 4, 0] {
        drop(calls.remove(index));
    }
    drop(held);
    all_of(join_all(calls).await);
    assert_eq!(store.jobs().await, 6);
}

#[tokio::test]
async fn claims_acks_and_enqueues_share_a_commit() {
    let store = TestStore::new().await;
    store.fill(4).await;
    let mut held = store.queue.claim_batch("w", 2).await.expect("claimed");
    let (bad, good) = held.pop().zip(held.pop()).expect("two");
    let commits = store.commits().await;
    let writer = store.lock_writer().await;
    let first = store.enqueue("other");
    let ack = good.ack();
    let fail = bad.fail(Some("broken"));
    let claim = store.queue.claim_batch("w", 9);
    let enqueue = store.enqueue("q");
    let mut calls =
        Box::pin(async { futures::future::join5(first, ack, fail, claim, enqueue).await });
    assert!(poll_immediate(&mut calls).await.is_none());
    drop(writer);
    let (first, acked, failed, claimed, enqueued) = calls.await;
    assert_eq!(commits.load(Ordering::SeqCst), 2);
    first.expect("enqueued");
    assert!(acked.expect("acked") && failed.expect("failed"));
    // The claim sees the job that was enqueued in the same batch.
    let claimed: Vec<_> = claimed.expect("claimed").iter().map(|job| job.id).collect();
    assert_eq!(claimed.len(), 3);
    assert_eq!(claimed[2], enqueued.expect("enqueued"));
}

#[tokio::test]
async fn a_release_and_a_next_run_in_a_batch_wake_their_queues() {
    let store = TestStore::new().await;
    let mut claims = Vec::new();
    let mut receivers = Vec::new();
    for name in ["released", "acked"] {
        let queue = queue(&store.store, name);
        let queue = queue.typed();
        let enqueue = || queue.job(&"x").unique("k", OnConflict::RunAgain).send();
        enqueue().await.expect("enqueued");
        claims.extend(queue.claim_one("w").await.expect("claimed"));
        enqueue().await.expect("enqueued");
        receivers.push(queue.listen().await.expect("a receiver"));
    }
    let (acked, released) = claims.pop().zip(claims.pop()).expect("two");
    let calls: Vec<BoxFuture<'_, Result<bool>>> =
        vec![Box::pin(released.release()), Box::pin(acked.ack())];
    assert_eq!(all_of(store.run_batched(calls).await), [true, true]);
    for wakes in &mut receivers {
        assert!(wakes.try_recv().expect("open").is_some());
    }
}

thread_local! {
    /// The WAL's length after the last commit, in pages.
    static LOG: Cell<i32> = const { Cell::new(0) };
}

/// Each page that a commit writes costs a copy and a checksum of 4 KB.
#[tokio::test]
async fn a_commit_writes_few_pages() {
    let store = TestStore::new().await;
    store.fill(3).await;
    let stream = store.store.stream("s").expect("a stream");
    stream.publish("x").await.expect("published");
    store
        .on_writer(|connection| {
            connection
                .wal_hook(Some(|_: &mut rusqlite::hooks::Wal, pages| {
                    LOG.set(pages);
                    Ok(())
                }))
                .expect("a hook");
        })
        .await;
    let written = |before: i32| LOG.replace(0).saturating_sub(before);
    store.enqueue("q").await.expect("enqueued");
    let before = LOG.get();

    store.enqueue("q").await.expect("enqueued");
    assert_eq!(written(before), 2, "the job and its index entry");
    let before = before + 2;
    stream.publish("x").await.expect("published");
    assert_eq!(written(before), 1, "the event");
    let before = before + 1;
    let job = store.queue.claim_one("w").await.expect("claimed");
    assert_eq!(written(before), 3, "the job and two indexes");
    let before = before + 3;
    job.expect("a job").ack().await.expect("acked");
    assert_eq!(written(before), 2, "the job and its index entry");
}
