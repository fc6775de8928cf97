//! Acks in a transaction.

use alkstore::{EnqueueOpts, Error, QueueOpts};

use crate::Harness;
use crate::support::{count_rows, error_of, find_job};

/// The business writes of a job and its ack commit together.
// Guarantees: X6
pub(super) async fn an_ack_commits_with_the_business_writes<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let queue = store.queue("queue", QueueOpts::default()).unwrap();
    let id = queue.enqueue(&1, EnqueueOpts::default()).await.unwrap();
    let job = queue.claim_one("worker").await.unwrap().unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    H::insert_row(tx.connection(), "effect").await.unwrap();
    assert!(tx.ack_tx(&job).await.unwrap());
    assert_eq!(tx.get_job_tx("queue", id).await.unwrap(), None);
    assert!(
        find_job(&other, "queue", id).await.is_some(),
        "the ack shows before its commit"
    );
    tx.commit().await.unwrap();
    assert_eq!(find_job(&other, "queue", id).await, None);
    assert_eq!(count_rows::<H>(&other).await, 1);
    assert!(!job.ack().await.unwrap());
}

/// After an ack was rolled back, the same claim still holds the job.
// Guarantees: X6
pub(super) async fn an_ack_that_rolls_back_keeps_the_claim<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = store.queue("queue", QueueOpts::default()).unwrap();
    let id = queue.enqueue(&1, EnqueueOpts::default()).await.unwrap();
    let job = queue.claim_one("worker").await.unwrap().unwrap();
    let before = find_job(&store, "queue", id).await;
    for drops in [true, false] {
        let mut tx = store.begin_tx().await.unwrap();
        assert!(tx.ack_tx(&job).await.unwrap());
        if drops {
            drop(tx)
        } else {
            tx.rollback().await.unwrap()
        }
        assert_eq!(find_job(&store, "queue", id).await, before);
    }
    assert!(queue.claim_one("another").await.unwrap().is_none());
    assert!(job.ack().await.unwrap());
}

/// A claim can be acked until its deadline. After it the ack returns `false` and changes nothing.
// Guarantees: T2, X6
pub(super) async fn an_ack_of_a_lapsed_claim_is_refused<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut opts = QueueOpts::default();
    opts.visibility_timeout_s = 1000;
    let queue = store.queue("queue", opts).unwrap();
    let id = queue.enqueue(&1, EnqueueOpts::default()).await.unwrap();
    let job = queue.claim_one("worker").await.unwrap().unwrap();
    let before = find_job(&store, "queue", id).await;
    h.advance(900);
    let mut tx = store.begin_tx().await.unwrap();
    assert!(tx.ack_tx(&job).await.unwrap(), "the claim still holds");
    tx.rollback().await.unwrap();
    h.advance(101);
    let mut tx = store.begin_tx().await.unwrap();
    assert!(!tx.ack_tx(&job).await.unwrap(), "the claim has lapsed");
    H::insert_row(tx.connection(), "effect").await.unwrap();
    assert!(!error_of(tx.commit().await).is_transient());
    assert_eq!(count_rows::<H>(&store).await, 0);
    assert_eq!(find_job(&store, "queue", id).await, before);
}

/// An ack returns `false` once the job was claimed again, even by a worker of the same name.
// Guarantees: X6
pub(super) async fn an_ack_after_a_later_claim_is_refused<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = store.queue("queue", QueueOpts::default()).unwrap();
    let id = queue.enqueue(&1, EnqueueOpts::default()).await.unwrap();
    let first = queue.claim_one("worker").await.unwrap().unwrap();
    h.advance(301);
    let second = queue.claim_one("worker").await.unwrap().unwrap();
    assert_eq!((second.id, second.attempts), (id, 2));
    let mut tx = store.begin_tx().await.unwrap();
    assert!(!tx.ack_tx(&first).await.unwrap());
    tx.rollback().await.unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    assert!(tx.ack_tx(&second).await.unwrap());
    tx.commit().await.unwrap();
    assert_eq!(find_job(&store, "queue", id).await, None);
}

/// A second ack of one claim returns `false`, and so does an ack of a cancelled job.
// Guarantees: X6
pub(super) async fn a_claim_can_be_acked_once<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = store.queue("queue", QueueOpts::default()).unwrap();
    queue.clone().typed().each(&[1, 2]).send().await.unwrap();
    let jobs = queue.claim_batch("worker", 2).await.unwrap();
    assert!(queue.cancel(jobs[1].id).await.unwrap());
    let mut tx = store.begin_tx().await.unwrap();
    assert!(tx.ack_tx(&jobs[0]).await.unwrap());
    assert!(!tx.ack_tx(&jobs[0]).await.unwrap());
    assert!(!tx.ack_tx(&jobs[1]).await.unwrap());
    tx.rollback().await.unwrap();
    let ack = || store.with_tx(async |tx| tx.ack_tx(&jobs[0]).await);
    assert!(ack().await.unwrap());
    assert!(!error_of(ack().await).is_transient());
}

/// Rolling back to a savepoint undoes the writes that a refused ack guards, so the rest may commit.
// Guarantees: X6
pub(super) async fn a_refused_ack_ends_with_its_savepoint<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = store.queue("queue", QueueOpts::default()).unwrap();
    let id = queue.enqueue(&1, EnqueueOpts::default()).await.unwrap();
    let job = queue.claim_one("worker").await.unwrap().unwrap();
    assert!(queue.cancel(id).await.unwrap());
    for (is_refused_earlier, rolls_back) in [(false, false), (true, true), (false, true)] {
        let mut tx = store.begin_tx().await.unwrap();
        H::insert_row(tx.connection(), "outside").await.unwrap();
        if is_refused_earlier {
            assert!(!tx.ack_tx(&job).await.unwrap());
        }
        let ended = tx.savepoint(async |tx| {
            assert!(!tx.ack_tx(&job).await?);
            match rolls_back {
                true => Err(Error::Closed),
                false => Ok(()),
            }
        });
        assert_eq!(ended.await.is_err(), rolls_back);
        let commits = rolls_back && !is_refused_earlier;
        assert_eq!(tx.commit().await.is_ok(), commits);
        assert_eq!(count_rows::<H>(&store).await, i64::from(commits));
    }
}
