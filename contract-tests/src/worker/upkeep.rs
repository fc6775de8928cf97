//! Upkeep: healthy jobs keep their claims, whatever transactions and other handlers do.

mod lapsed;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use alkstore::engine::Backend as _;
use alkstore::worker::{Attempt, Done, Failure};
use alkstore::{Engine, QueueOpts, StopToken, Store, Tx, TypedQueue};
use futures::future::try_join_all;
use tokio::time::sleep;

use crate::Harness;
use crate::run::current_thread;
use crate::support::{count_rows, eventually, on_thread, within};
use crate::worker::{Running, all_ended, job, put};

pub(super) use lapsed::*;

/// Time after which a lease of one second has lapsed.
const OVER_THE_LEASE: Duration = Duration::from_millis(2100);

type Runs = Arc<AtomicUsize>;

fn leased<E: Engine>(store: &Store<E>, seconds: u64) -> TypedQueue<E, i64> {
    let opts = QueueOpts::default().lease(Duration::from_secs(seconds));
    store.queue("work", opts).unwrap().typed()
}

/// Inserts a row and keeps the transaction open for some milliseconds.
async fn slow<H: Harness>(
    tx: &mut Tx<H::Engine>,
    attempt: Attempt<Runs>,
    millis: i64,
) -> Result<Done, Failure> {
    attempt.state.fetch_add(1, Ordering::SeqCst);
    H::insert_row(tx.connection(), &attempt.id.to_string()).await?;
    sleep(Duration::from_millis(millis.unsigned_abs())).await;
    assert!(!attempt.cancel.is_cancelled());
    Ok(Done)
}

async fn started<H: Harness>(h: &H, runs: &Runs) {
    eventually(h, async || (runs.load(Ordering::SeqCst) > 0).then_some(())).await;
}

/// Repeats a call that times out.
async fn repeated<T, F: Future<Output = alkstore::Result<T>>>(call: impl Fn() -> F) -> T {
    loop {
        match call().await {
            Err(error) if error.is_transient() => {}
            result => return result.unwrap(),
        }
    }
}

/// A heartbeat, an ack and a renewal that are asked for in time succeed, however long transactions take.
// Guarantees: K11
pub(super) async fn leases_are_kept_while_transactions_hold_all_connections<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = leased(&store, 2);
    let all = store.engine().max_transactions().unwrap_or(1);
    let mut open = try_join_all((1..all).map(|_| store.begin_tx()))
        .await
        .unwrap();
    put(&queue, [0, 0]).await;
    let jobs = queue.claim_batch("w", 2).await.unwrap();
    let lock = store.try_lock("lock", "a", 2).await.unwrap().unwrap();
    open.push(store.begin_tx().await.unwrap());

    let end = async {
        sleep(OVER_THE_LEASE + Duration::from_secs(1)).await;
        drop(open);
    };
    let (beat, acked, renewed, ()) = tokio::join!(
        repeated(|| jobs[0].heartbeat(60)),
        repeated(|| queue.ack_batch(&jobs[1..])),
        repeated(|| lock.renew(60)),
        end
    );
    assert_eq!((beat, acked, renewed), (true, 1, true));
}

/// Transactions that outlast their lease and outnumber the connections run once, beside a rival worker.
// Guarantees: K11
pub(super) async fn transactions_longer_than_their_lease_run_once<H: Harness>(h: &H) {
    let (store, rival, runs) = (h.open().await, h.open().await, Runs::default());
    let long = if h.concurrent_writers() { 10 } else { 1 };
    let ids = put(
        &leased(&store, 1),
        (0..12).map(|n| if n < long { 2100 } else { 0 }),
    )
    .await;
    let start = |store: &Store<H::Engine>| {
        let worker = store.worker("w", Arc::clone(&runs));
        Running::start(worker.handle_tx(leased(store, 1).slots(10), slow::<H>))
    };
    let first = start(&store);
    started(h, &runs).await;
    let second = start(&rival);
    all_ended(h, &leased(&store, 1), &ids).await;
    let (first, second) = (first.stop(h).await, second.stop(h).await);
    assert_eq!(
        (first.done + second.done, first.lost + second.lost),
        (12, 0)
    );
    assert_eq!(runs.load(Ordering::SeqCst), 12);
    assert_eq!(count_rows::<H>(&store).await, 12);
}

/// Handlers that wait for a connection do not queue up ahead of the requests of any process.
// Guarantees: K11
pub(super) async fn a_request_waits_for_one_handler_at_most<H: Harness>(h: &H) {
    let (store, other, runs) = (h.open().await, h.open().await, Runs::default());
    put(&leased(&store, 60), [700; 100]).await;
    let worker = store
        .worker("w", Arc::clone(&runs))
        .grace(Duration::ZERO)
        .abort_after(Duration::ZERO);
    let running = Running::start(worker.handle_tx(leased(&store, 60).slots(50), slow::<H>));
    started(h, &runs).await;
    let at_once = store.engine().max_transactions().unwrap_or(50);
    for requests in [&store, &other] {
        let before = runs.load(Ordering::SeqCst);
        within(h, put(&leased(requests, 60), [0])).await;
        let meanwhile = runs.load(Ordering::SeqCst) - before;
        assert!(meanwhile <= at_once, "{meanwhile} handlers went first");
    }
    running.stop(h).await;
}

/// Heartbeats do not depend on the application's runtime, and neither does their end at the time limit.
// Guarantees: K12
pub(super) async fn a_handler_that_blocks_its_thread_keeps_its_claim_up_to_its_limit<H: Harness>(
    h: &H,
) {
    let (store, runs, stop) = (h.open().await, Runs::default(), StopToken::new());
    let queue = leased(&store, 1);
    let ids = put(&queue, [0]).await;
    let worker = store.worker("w", (Arc::clone(&runs), stop.clone()));
    let worker = worker.abort_after(Duration::from_millis(300));
    let worker = worker.handle(
        queue.slots(1).run_limit(OVER_THE_LEASE),
        async |attempt, _| {
            attempt.state.0.fetch_add(1, Ordering::SeqCst);
            while !(attempt.state.1.is_cancelled() && attempt.cancel.is_cancelled()) {
                std::thread::sleep(Duration::from_millis(10));
            }
            Ok(Done)
        },
    );
    let run = worker.run(stop.clone());
    let run = tokio::spawn(on_thread(move || current_thread().block_on(run)));
    started(h, &runs).await;
    let claimed_at = job(&queue, ids[0]).await.claimed_at.unwrap();
    let rival = async {
        loop {
            if let Some(taken) = queue.claim_one("rival").await.unwrap() {
                return taken;
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    let taken = tokio::time::timeout(OVER_THE_LEASE + h.event_timeout(), rival).await;
    stop.cancel();
    let taken = taken.expect("heartbeats end at the run limit");
    assert_eq!(taken.id, ids[0]);
    // Without heartbeats, the rival would get the job two seconds after the first claim.
    assert!(taken.claimed_at > Some(claimed_at + 2), "{:?}", taken.job());
    assert_eq!(within(h, run).await.unwrap().unwrap().lost, 1);
}

/// A handler that ignores its token is dropped, whether its job was cancelled or its claim was lost.
// Guarantees: K12
pub(super) async fn a_cancelled_handler_that_ignores_its_token_frees_its_slot<H: Harness>(h: &H) {
    let store = h.open().await;
    for is_told in [true, false] {
        let (queue, runs) = (leased(&store, 2), Runs::default());
        let ids = put(&queue, [3600, 0]).await;
        let worker = store
            .worker("w", Arc::clone(&runs))
            .abort_after(Duration::from_millis(10));
        let running = Running::start(worker.handle(queue.slots(1), async |attempt, seconds| {
            attempt.state.fetch_add(1, Ordering::SeqCst);
            sleep(Duration::from_secs(seconds.unsigned_abs())).await;
            Ok(Done)
        }));
        started(h, &runs).await;
        match is_told {
            true => assert!(queue.cancel_running(ids[0]).await.unwrap()),
            false => assert!(queue.cancel(ids[0]).await.unwrap()),
        }
        all_ended(h, &queue, &ids).await;
        let summary = running.stop(h).await;
        assert_eq!((summary.lost, summary.done), (1, 1));
    }
}
