//! Waiting for a transaction: timeouts, and leases that begin after the wait.

use std::pin::pin;
use std::time::{Duration, Instant};

use alkstore::{Engine, EnqueueOpts, Error, JobHandle, QueueOpts, Result, Store, Tx};
use futures::future::poll_immediate;

use crate::Harness;
use crate::support::{attempts, despite_timeouts, error_of, within};

/// The time limit for a store with a short timeout.
const LIMIT: Duration = Duration::from_secs(4);

/// A row that two transactions can both need.
#[derive(Debug, Clone, Copy)]
enum Need {
    Stream,
    SavedOffset,
    OffsetRead,
    Claim,
}

impl Need {
    const ALL: [Self; 4] = [
        Self::Stream,
        Self::SavedOffset,
        Self::OffsetRead,
        Self::Claim,
    ];

    async fn take<E: Engine>(self, tx: &mut Tx<E>, name: &str, job: &JobHandle<E>) -> Result<()> {
        match self {
            Self::Stream => tx.publish_tx(name, &1).await.map(drop),
            Self::SavedOffset => tx.save_offset_tx("stream", name, 1).await.map(drop),
            Self::OffsetRead => tx.get_offset_tx("stream", name).await.map(drop),
            Self::Claim => tx.ack_tx(job).await.map(drop),
        }
    }
}

/// If one task opens two transactions that need the same row, the second fails in time with a
/// transient error that names the cause, and the first commits.
// Guarantees: X8
pub(super) async fn two_transactions_in_one_task_do_not_deadlock<H: Harness>(h: &H) {
    let store = h.open_with_short_timeout().await;
    // On a busy host, the first claim of a connection can exceed the short timeout.
    let patient = h.open().await;
    for need in Need::ALL {
        // In the first round no row of that name exists.
        for round in 0..2 {
            let name = format!("{need:?}");
            let job = claimed(&patient, 300).await;
            let first = despite_timeouts(h, || async {
                let mut tx = store.begin_tx().await?;
                need.take(&mut tx, &name, &job).await.map(|()| tx)
            })
            .await;
            let started = Instant::now();
            let second = async {
                let mut second = store.begin_tx().await?;
                need.take(&mut second, &name, &job).await
            };
            let error = error_of(within(h, second).await);
            assert!(
                started.elapsed() < LIMIT,
                "the wait for {need:?} exceeded {LIMIT:?} in round {round}"
            );
            assert_names_the_transaction(&error);
            within(h, first.commit()).await.unwrap();
        }
    }
}

/// A transaction inside the body of another that needs the same row fails in time, and the outer
/// one continues.
// Guarantees: X8
pub(super) async fn a_transaction_inside_another_does_not_deadlock<H: Harness>(h: &H) {
    let store = h.open_with_short_timeout().await;
    let error = despite_timeouts(h, || {
        store.with_tx(async |tx| -> Result<Error> {
            tx.publish_tx("stream", &1).await?;
            let inner = store.with_tx(async |tx| tx.publish_tx("stream", &2).await);
            let error = error_of(within(h, inner).await);
            tx.publish_tx("stream", &3).await.unwrap();
            Ok(error)
        })
    })
    .await;
    assert_names_the_transaction(&error);
    let next = store.stream("stream").unwrap().publish(&4).await;
    assert_eq!(next.unwrap(), 3);
}

#[track_caller]
fn assert_names_the_transaction(error: &Error) {
    assert!(error.is_transient(), "trying again can help: {error:?}");
    let text = format!("{error:#}");
    assert!(text.contains("transaction"), "{text}");
}

/// A lease that begins or is extended after a wait counts from the end of the wait.
// Guarantees: T2
pub(super) async fn a_claim_does_not_lapse_while_it_waits<H: Harness>(h: &H) {
    let store = h.open().await;
    let extended = claimed(&store, 300).await;
    let queue = store.queue("queue", visible(2)).unwrap();
    let mut tries = attempts();
    let (mut tx, lapsing) = loop {
        tries.next();
        let lapsing = claimed(&store, 1).await;
        let mut tx = store.begin_tx().await.unwrap();
        if tx.ack_tx(&lapsing).await.unwrap() {
            break (tx, lapsing);
        }
        // On a busy host, the short lease can expire before the ack.
        tx.rollback().await.unwrap();
        assert!(queue.cancel(lapsing.id).await.unwrap());
    };
    assert!(tx.ack_tx(&extended).await.unwrap());
    let heartbeats = async { tokio::join!(extended.heartbeat(2), lapsing.heartbeat(2)) };
    let mut waiting = pin!(heartbeats);
    assert!(poll_immediate(&mut waiting).await.is_none(), "it waits");
    h.elapse(3).await;
    tx.rollback().await.unwrap();
    let (beat, late) = within(h, waiting).await;
    assert!(beat.unwrap(), "the claim held all the time");
    // The old deadline has passed meanwhile, so the claim is either extended or free.
    let free = (!late.unwrap()).then_some(lapsing.id);
    let others = queue.claim_batch("another", 10).await.unwrap();
    let others: Vec<i64> = others.iter().map(|job| job.id).collect();
    assert_eq!(others, Vec::from_iter(free));
}

/// The time to live of a lock that is acquired or renewed after a wait counts from the end of the
/// wait.
// Guarantees: T2
pub(super) async fn a_lock_does_not_lapse_while_it_waits<H: Harness>(h: &H) {
    let store = h.open().await;
    let renewed = store.try_lock("renewed", "a", 300).await.unwrap().unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    tx.publish_tx("stream", &1).await.unwrap();
    let mut asking = pin!(async { tokio::join!(renewed.renew(2), store.try_lock("new", "a", 2)) });
    if !h.concurrent_writers() {
        assert!(poll_immediate(&mut asking).await.is_none(), "it waits");
        h.elapse(3).await;
    }
    tx.rollback().await.unwrap();
    let (beat, acquired) = within(h, asking).await;
    assert!(beat.unwrap() && acquired.unwrap().is_some());
    for name in ["renewed", "new"] {
        let other = store.try_lock(name, "b", 60).await.unwrap();
        assert!(other.is_none(), "{name} has two holders");
    }
}

/// Claims a job for `seconds`.
async fn claimed<E: Engine>(store: &Store<E>, seconds: i64) -> JobHandle<E> {
    let queue = store.queue("queue", visible(seconds)).unwrap();
    queue.enqueue(&1, EnqueueOpts::default()).await.unwrap();
    queue.claim_one("worker").await.unwrap().unwrap()
}

fn visible(seconds: i64) -> QueueOpts {
    let mut opts = QueueOpts::default();
    opts.visibility_timeout_s = seconds;
    opts
}
