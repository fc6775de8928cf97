//! A call on one queue or key ignores similar rows that belong to another.

use alkstore::engine::{Queues as _, Scope};
use alkstore::testing::Clock;
use alkstore::{DAY, EnqueueOutcome, HOUR, MINUTE, OnConflict, Policy, SECOND};

use super::*;
use crate::Harness;
use crate::sql::SqlCall;

/// A queue's lists, statistics and next wake-up stay the same when another queue fills up.
// Guarantees: A2, A5, Q16, Y12
pub(super) async fn reads_ignore_every_kind_of_job_in_other_queues<H: Harness>(h: &H) {
    use JobState::{Dead, Done, Pending, Processing, Waiting};
    let clock = Clock::stopped();
    let store = h.open_with_stopped_clock(&clock).await;
    let policy = |period| Policy::default().keep_done(DAY).group_rate(1, period);
    let queue = with_opts(&store, visible_after(9000));
    queue.set_policy(policy(HOUR)).await.unwrap();
    put_many(&queue, 2, expiring(9000).group("a")).await;
    take(&queue, "w").await;
    none_ready(&queue).await;
    let read = async || {
        let mut jobs = Vec::new();
        for state in [Waiting, Pending, Processing, Dead, Done] {
            jobs.extend(queue.jobs(state, None, 99).await.unwrap().jobs);
        }
        let mut stats = store.stats().await.unwrap().queues;
        stats.retain(|stats| stats.name == "work");
        (
            jobs,
            stats,
            store.engine().next_ready("work").await.unwrap(),
        )
    };
    let before = read().await;

    let other = store.queue("other", visible_after(60)).unwrap();
    other.set_policy(policy(MINUTE)).await.unwrap();
    for group in ["a", "b", "c", "d", "e"] {
        put_many(&other, 2, EnqueueOpts::default().group(group)).await;
    }
    assert!(take(&other, "w").await.ack().await.unwrap());
    assert!(take(&other, "w").await.fail(None).await.unwrap());
    take(&other, "w").await;
    for opts in [EnqueueOpts::default(), expiring(90)] {
        put(&other, opts.clone()).await;
        put(&other, opts.delay(MINUTE)).await;
    }
    assert_eq!(read().await, before);
}

/// One transaction can request reruns for several keys in several queues.
// Guarantees: Q18
pub(super) async fn a_transaction_keeps_the_rerun_of_each_key<H: Harness>(h: &H) {
    let store = h.open().await;
    let keys = [("work", "a"), ("work", "b"), ("other", "a")];
    let queue = |name| {
        store
            .queue(name, QueueOpts::default())
            .unwrap()
            .typed::<usize>()
    };
    let mut running = Vec::new();
    for (name, key) in keys {
        queue(name)
            .job(&9)
            .unique(key, OnConflict::Keep)
            .send()
            .await
            .unwrap();
        running.push(take(&queue(name), "w").await);
    }
    let mut tx = store.begin_tx().await.unwrap();
    for (number, (name, key)) in keys.into_iter().enumerate() {
        queue(name)
            .job(&number)
            .unique(key, OnConflict::RunAgain)
            .send_tx(&mut tx)
            .await
            .unwrap();
    }
    tx.commit().await.unwrap();
    for (number, claim) in running.into_iter().enumerate() {
        assert!(claim.ack().await.unwrap());
        let rerun = take(&queue(keys[number].0), "w").await;
        assert_eq!(rerun.payload_as::<usize>().unwrap(), number);
    }
}

/// When SQL ends an expired job, its rerun reserves the key for its own period, not another rerun's.
// Guarantees: Q17, SQL1
pub(super) async fn a_rerun_keeps_its_own_reservation<H: Harness>(h: &H) {
    let store = h.open().await;
    // SQL doesn't follow the test clock, so the jobs start in the past.
    h.advance(-200);
    for (name, key, expiry, reservation) in [
        ("other", "k", DAY, SECOND),
        ("work", "a", DAY, SECOND),
        ("work", "k", MINUTE, DAY),
    ] {
        let queue = store
            .queue(name, QueueOpts::default())
            .unwrap()
            .typed::<i64>();
        let first = queue.job(&0).expires(expiry).unique(key, OnConflict::Keep);
        first.send().await.unwrap();
        take(&queue, "w").await;
        let rerun = queue.job(&0).unique(key, OnConflict::RunAgain);
        rerun.unique_for(reservation).send().await.unwrap();
    }
    h.advance(200);
    let call = SqlCall::enqueue("work", "0").with("unique_key", "k");
    let mut tx = store.begin_tx().await.unwrap();
    H::call_sql(tx.connection(), &call).await.unwrap();
    tx.commit().await.unwrap();

    let queue = plain(&store).typed::<i64>();
    assert!(take(&queue, "w").await.ack().await.unwrap());
    h.advance(10);
    let again = queue
        .job(&0)
        .unique("k", OnConflict::Keep)
        .send()
        .await
        .unwrap();
    assert_ne!(again.outcome, EnqueueOutcome::New);

    let mut tx = store.begin_tx().await.unwrap();
    let live = store
        .engine()
        .find_unique(Scope::InTx(tx.connection()), "work", "k");
    assert_eq!(live.await.unwrap(), None, "a reserved key has no live job");
}

/// Jobs with and without a group can be requeued together.
// Guarantees: A4
pub(super) async fn a_bulk_requeue_mixes_grouped_and_ungrouped_jobs<H: Harness>(h: &H) {
    let queue = plain(&h.open().await);
    for opts in [EnqueueOpts::default().group("a"), EnqueueOpts::default()] {
        put(&queue, opts).await;
        assert!(take(&queue, "w").await.fail(None).await.unwrap());
    }
    let _ = queue.requeue_where(|_| true, 9).await.unwrap();
    take_many(&queue, "w", 2).await;
}
