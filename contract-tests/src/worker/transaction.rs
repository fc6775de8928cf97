use alkstore::worker::{Attempt, Failure};
use alkstore::{Tx, TypedQueue};

use super::*;
use crate::support::count_rows;

/// Inserts a row for a job in its transaction.
async fn insert<H: Harness>(
    tx: &mut Tx<H::Engine>,
    attempt: Attempt<StopToken>,
    n: i64,
) -> Result<Outcome, Failure> {
    H::insert_row(tx.connection(), &n.to_string()).await?;
    attempt.state.cancel();
    match n {
        -1 => Err("failed".into()),
        -2 => Ok(Outcome::Snooze(Duration::from_secs(3600))),
        -3 => {
            std::future::pending::<()>().await;
            Ok(Outcome::Done)
        }
        _ => Ok(Outcome::Done),
    }
}

fn worker<H: Harness>(
    store: &Store<H::Engine>,
    queue: &TypedQueue<H::Engine, i64>,
    started: &StopToken,
) -> Worker<H::Engine, StopToken> {
    let worker = store.worker("w", started.clone());
    worker.handle_tx(queue.slots(2), insert::<H>)
}

/// The writes of a handler and the ack of its job commit together.
// Guarantees: K5
pub(super) async fn effects_and_acks_commit_together<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let ids = put(&queue, 0..10).await;
    let running = Running::start(worker::<H>(&store, &queue, &StopToken::new()));
    all_ended(h, &queue, &ids).await;
    assert_eq!(running.stop(h).await.done, 10);
    assert_eq!(count_rows::<H>(&store).await, 10);
}

/// Every result but done rolls the writes back.
// Guarantees: K5
pub(super) async fn a_failed_transaction_leaves_nothing<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs_with_long_backoff(&store);
    let ids = put(&queue, [-1, -2]).await;
    let running = Running::start(worker::<H>(&store, &queue, &StopToken::new()));
    eventually(h, async || (job(&queue, ids[0]).await.last_error).map(drop)).await;
    eventually(h, async || {
        (job(&queue, ids[1]).await.run_at > 0).then_some(())
    })
    .await;
    let summary = running.stop(h).await;
    assert_eq!((summary.done, summary.retried), (0, 1));
    assert_eq!(count_rows::<H>(&store).await, 0);
}

/// The effects of a worker that was suspended until its claim had lapsed never commit.
// Guarantees: K5
pub(super) async fn the_effects_of_a_lost_claim_are_rolled_back<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let ids = put(&queue, [-3]).await;
    let started = StopToken::new();
    let running = Running::start(worker::<H>(&store, &queue, &started).grace(Duration::ZERO));
    within(h, started.cancelled()).await;
    // The clock passes the lease while the handler is in its transaction.
    h.advance(302);
    running.stop.cancel();
    running.stop(h).await;
    assert_eq!(count_rows::<H>(&store).await, 0);
    // The stopped worker may still have a claim query in flight, which leases the job briefly.
    let next = eventually(h, async || queue.claim_one("next").await.unwrap());
    assert_eq!(next.await.id, ids[0]);
}

/// A handler that ends after its claim has lapsed commits nothing, and the next attempt does.
// Guarantees: K5
pub(super) async fn a_handler_that_ends_after_its_lease_commits_nothing<H: Harness>(h: &H) {
    async fn late<H: Harness>(
        tx: &mut Tx<H::Engine>,
        attempt: Attempt<alkstore::testing::Clock>,
        _: i64,
    ) -> Result<Done, Failure> {
        H::insert_row(tx.connection(), &attempt.attempts.to_string()).await?;
        if attempt.attempts < 3 {
            attempt.state.advance(Duration::from_secs(400));
        }
        Ok(Done)
    }
    let store = h.open().await;
    let queue = store
        .queue(r"it's \'; work", QueueOpts::default())
        .unwrap()
        .typed();
    put(&queue, [0]).await;
    let summary = store
        .worker("w", h.clock())
        .handle_tx(queue.slots(1), late::<H>)
        .drain_now()
        .await
        .unwrap();
    assert_eq!((summary.lost, summary.done), (2, 1));
    assert_eq!(count_rows::<H>(&store).await, 1);
}

async fn cancel_itself<H: Harness>(
    tx: &mut Tx<H::Engine>,
    attempt: Attempt<alkstore::TypedQueue<H::Engine, i64>>,
    n: i64,
) -> Result<Done, Failure> {
    H::insert_row(tx.connection(), &n.to_string()).await?;
    assert!(match &attempt.unique_key {
        Some(key) => attempt.state.cancel_unique_tx(tx, key).await?,
        None => attempt.state.cancel_tx(tx, attempt.id).await?,
    });
    Ok(Done)
}

/// The cancel, by id or by key, takes the place of the ack.
// Guarantees: K5
pub(super) async fn a_handler_that_cancels_its_own_job_commits_once<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    put(&queue, [1]).await;
    let keyed = queue
        .job(&2)
        .unique("key", alkstore::OnConflict::Keep)
        .send();
    keyed.await.unwrap();
    let worker = store
        .worker("w", queue.clone())
        .handle_tx(queue.slots(1), cancel_itself::<H>);
    let summary = worker.drain_now().await.unwrap();
    assert_eq!((summary.done, summary.retried), (2, 0));
    assert_eq!(count_rows::<H>(&store).await, 2);
}
