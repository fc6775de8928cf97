use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use alkstore::engine::{Queues as _, Scope, Settlement};
use alkstore::{Engine, EnqueueOpts, EnqueueOutcome, OnConflict, Queue, Tx};
use futures::future::join_all;

use super::*;
use crate::Harness;
use crate::support::{eventually, race_with_commit, within};

/// Of many workers in several processes exactly one gets each job, while more jobs are enqueued.
// Guarantees: Q5
pub(super) async fn a_job_goes_to_one_worker<H: Harness>(h: &H) {
    let stores = [h.open().await, h.open().await];
    let mut all = put_many(&plain(&stores[0]), 40, EnqueueOpts::default()).await;
    let producers = stores.iter().map(|store| {
        let queue = plain(store);
        tokio::spawn(async move {
            let mut ids = Vec::new();
            for _ in 0..10 {
                ids.push(put(&queue, EnqueueOpts::default()).await);
            }
            ids
        })
    });
    let producers: Vec<_> = producers.collect();
    let workers = claim_from_all(&stores, 60);
    for producer in join_all(producers).await {
        all.extend(producer.unwrap());
    }
    let mut claimed = within(h, workers).await;
    claimed.sort_unstable();
    all.sort_unstable();
    assert_eq!(claimed, all, "each job was claimed once");
    for id in all {
        assert_eq!(job(&plain(&stores[0]), id).await.attempts, 1);
    }
}

/// Of many workers exactly one gets the job of each lapsed claim.
// Guarantees: Q5
pub(super) async fn a_lapsed_claim_goes_to_one_worker<H: Harness>(h: &H) {
    let stores = [h.open().await, h.open().await];
    let queue = with_opts(&stores[0], visible_after(100_000));
    let all = put_many(&queue, 40, EnqueueOpts::default()).await;
    take_many(&queue, "gone", 40).await;
    h.advance(100_002);
    let mut claimed = within(h, claim_from_all(&stores, 40)).await;
    claimed.sort_unstable();
    assert_eq!(claimed, all, "each job was claimed once more");
    for id in all {
        assert_eq!(job(&queue, id).await.attempts, 2);
    }
}

/// Claims from several tasks on each store until `count` jobs are claimed in total and no other is
/// ready.
fn claim_from_all<E: Engine>(
    stores: &[Store<E>],
    count: usize,
) -> impl Future<Output = Vec<i64>> + use<E> {
    let claimed = Arc::new(AtomicUsize::new(0));
    let mut workers = Vec::new();
    for (number, store) in (0..).zip(stores.iter().flat_map(|store| [store; 4])) {
        let (queue, claimed) = (plain(store), Arc::clone(&claimed));
        workers.push(tokio::spawn(claim_until(queue, number, claimed, count)));
    }
    async move {
        let claims = join_all(workers).await.into_iter().map(Result::unwrap);
        claims.flatten().collect()
    }
}

async fn claim_until<E: Engine>(
    queue: Queue<E>,
    number: i64,
    claimed: Arc<AtomicUsize>,
    count: usize,
) -> Vec<i64> {
    let worker = format!("worker-{number}");
    let mut mine = Vec::new();
    loop {
        // Once all jobs are claimed, one more claim must return nothing.
        let last = claimed.load(Ordering::SeqCst) >= count;
        let claims = queue.claim_batch(&worker, 1 + number % 3).await.unwrap();
        claimed.fetch_add(claims.len(), Ordering::SeqCst);
        mine.extend(ids(&claims));
        if last {
            return mine;
        }
        tokio::task::yield_now().await;
    }
}

/// Either the ack of a lapsing claim or a new claim succeeds, and never both. An ack must lock its job
/// before it checks the claim, and keep the lock until it commits.
// Guarantees: Q8
pub(super) async fn either_an_ack_or_a_new_claim_wins<H: Harness>(h: &H) {
    const JOBS: usize = 60;
    let (store, other) = (h.open().await, h.open().await);
    let queue = with_opts(&store, visible_after(1000));
    let all = put_many(&queue, JOBS, EnqueueOpts::default()).await;
    let mut claims = take_many(&queue, "slow", JOBS).await;
    let last = claims.pop().unwrap();
    let acks = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&acks);
    let slow = tokio::spawn(async move {
        let mut acked = BTreeSet::new();
        for claim in claims {
            let id = claim.id;
            if claim.ack().await.unwrap() {
                acked.insert(id);
            }
            counter.fetch_add(1, Ordering::SeqCst);
        }
        acked
    });
    let rival = plain(&other);
    let reclaim = tokio::spawn(async move {
        let mut reclaimed = BTreeSet::new();
        // The last job always remains for this worker.
        while !reclaimed.contains(&last.id) {
            reclaimed.extend(ids(&rival.claim_batch("fast", 7).await.unwrap()));
        }
        (reclaimed, last)
    });
    within(h, async {
        while acks.load(Ordering::SeqCst) < JOBS / 3 {
            tokio::task::yield_now().await;
        }
    })
    .await;
    h.advance(1002);
    let acked = within(h, slow).await.unwrap();
    let (reclaimed, last) = within(h, reclaim).await.unwrap();
    assert!(!last.ack().await.unwrap(), "the reclaim came first");
    assert!(acked.len() >= JOBS / 3 - 1, "acks before the deadline land");
    let both: Vec<_> = acked.intersection(&reclaimed).collect();
    assert_eq!(both, [&0; 0], "a job was acked and handed out again");
    let either: Vec<_> = acked.union(&reclaimed).copied().collect();
    assert_eq!(either, all, "a job was neither acked nor claimed again");

    // Such races are rarely close enough, so we now force both orders with an open transaction.
    let rival = other.queue("forced", QueueOpts::default()).unwrap();
    let id = put(&rival, EnqueueOpts::default()).await;
    let claim = take(&rival, "slow").await;
    let tx = releasing(&store, &claim).await;
    let acked = race_with_commit(h, tx, claim.ack()).await.unwrap();
    assert!(
        !acked,
        "an ack succeeded although its claim ended while it waited"
    );
    let claim = take(&rival, "slow").await;
    assert_eq!(claim.id, id);

    let tx = acking(&store, &claim).await;
    h.advance(1000);
    let reclaimed = race_with_commit(h, tx, rival.claim_one("fast")).await;
    assert!(
        reclaimed.unwrap().is_none(),
        "a job was claimed again although its ack committed"
    );
}

/// Returns an open transaction that has acked the claim.
async fn acking<E: Engine>(store: &Store<E>, claim: &JobHandle<E>) -> Tx<E> {
    let mut tx = store.begin_tx().await.unwrap();
    assert!(tx.ack_tx(claim).await.unwrap(), "the claim is valid");
    tx
}

/// Returns an open transaction that has made the job pending again. It stands in for another
/// worker's claim that is recovering the job, which we can't pause midway.
async fn releasing<E: Engine>(store: &Store<E>, claim: &JobHandle<E>) -> Tx<E> {
    let mut tx = store.begin_tx().await.unwrap();
    let release = [Settlement::release(claim_id(claim))];
    let released = store
        .engine()
        .settle_claims(Scope::InTx(tx.connection()), &release);
    assert!(released.await.unwrap()[0], "the claim is valid");
    tx
}

/// An operation that has waited for its job's row checks the claim afterwards.
// Guarantees: Q8
pub(super) async fn a_claim_that_ends_during_a_wait_changes_nothing<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let queue = plain(&other);
    let id = put(&queue, EnqueueOpts::default()).await;
    for operation in ["heartbeat", "retry", "fail", "snooze"] {
        let claim = take(&queue, "w").await;
        let tx = releasing(&store, &claim).await;
        let rival = async {
            match operation {
                "heartbeat" => claim.heartbeat(60).await,
                "retry" => claim.retry("late", Some(60)).await,
                "fail" => claim.fail(None).await,
                _ => claim.snooze(60).await,
            }
        };
        let applied = race_with_commit(h, tx, rival).await.unwrap();
        assert!(
            !applied,
            "`{operation}` succeeded after its claim had ended"
        );
        let job = job(&queue, id).await;
        assert_eq!(
            (job.state, job.attempts, job.claim_expires_at),
            (JobState::Pending, 0, None),
            "a refused `{operation}` changed the job"
        );
    }
}

/// A job whose ack is about to commit can't also be cancelled, or die of its expiry.
// Guarantees: Q13, Q14, X6
pub(super) async fn an_open_ack_beats_a_cancel_and_a_sweep<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let queue = plain(&other);
    let id = put(&queue, EnqueueOpts::default()).await;
    let tx = acking(&store, &take(&queue, "w").await).await;
    let cancelled = race_with_commit(h, tx, queue.cancel(id)).await.unwrap();
    assert!(!cancelled, "a job was both acked and cancelled");

    let id = put(&queue, expiring(100)).await;
    let tx = acking(&store, &take(&queue, "w").await).await;
    h.advance(101);
    // `sweep_expired` could spend the wait in its other maintenance calls.
    let sweep = other.engine().sweep_jobs("work");
    race_with_commit(h, tx, sweep).await.unwrap();
    assert_eq!(
        queue.get_job(id).await.unwrap(),
        None,
        "a sweep brought back an acked job"
    );
}

/// If two claims find the same job while a transaction is replacing it, only one gets it, and with
/// the new payload.
// Guarantees: Q5, Q18
pub(super) async fn claims_that_wait_together_do_not_share_a_job<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store).typed::<i64>();
    let rivals = [plain(&h.open().await), plain(&h.open().await)];
    let claim = || async {
        let claims = join_all([rivals[0].claim_one("a"), rivals[1].claim_one("b")]).await;
        let claims = claims.into_iter().filter_map(Result::unwrap);
        Vec::from_iter(claims.map(|claim| claim.payload_as::<i64>().unwrap()))
    };
    assert!(claim().await.is_empty());
    queue
        .job(&1)
        .unique("k", OnConflict::Keep)
        .send()
        .await
        .unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    let replacement = queue.job(&2).unique("k", OnConflict::Replace);
    let replaced = replacement.send_tx(&mut tx).await.unwrap();
    assert_eq!(replaced.outcome, EnqueueOutcome::Replaced);
    let mut payloads = race_with_commit(h, tx, claim()).await;
    if payloads.is_empty() {
        // Both claims skipped the locked job.
        payloads = eventually(h, || async {
            Some(claim().await).filter(|jobs| !jobs.is_empty())
        })
        .await;
    }
    assert_eq!(payloads, [2], "exactly one claim must get the replaced job");
}

/// An enqueue creates no second job for a key that an open transaction has taken. A rerun isn't lost
/// if the job's ack is about to commit.
// Guarantees: Q17, Q18
pub(super) async fn an_enqueue_respects_an_open_transaction_on_its_key<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let (queue, rival) = (plain(&store).typed::<i64>(), plain(&other).typed::<i64>());
    none_ready(&rival).await;
    let mut tx = store.begin_tx().await.unwrap();
    let first = queue.job(&1).unique("k", OnConflict::Keep);
    let first = first.send_tx(&mut tx).await.unwrap();
    let second = rival.job(&2).unique("k", OnConflict::Keep).send();
    let second = race_with_commit(h, tx, second).await.unwrap();
    assert_eq!(second.id, first.id, "the key has two live jobs");

    let tx = acking(&store, &take(&queue, "w").await).await;
    let rerun = rival.job(&3).unique("k", OnConflict::RunAgain).send();
    race_with_commit(h, tx, rerun).await.unwrap();
    let rerun = queue.claim_one("w").await.unwrap();
    assert_eq!(rerun.expect("the rerun isn't lost").payload, b"3");
    none_ready(&queue).await;
}
