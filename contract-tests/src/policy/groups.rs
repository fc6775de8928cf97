use alkstore::{EnqueueOutcome, OnConflict};
use futures::future::join_all;

use super::*;

/// Up to the limit of each group is open, in the order of the enqueues. Priority counts between open jobs only.
// Guarantees: Y8
pub(super) async fn a_group_opens_its_jobs_in_order<H: Harness>(h: &H) {
    let (_, queue) = open(h, Policy::default().group_limit(2)).await;
    for (number, group, priority) in [
        (1, "a", 0),
        (2, "a", 1),
        (3, "a", 0),
        (4, "a", 9),
        (5, "b", 5),
    ] {
        queue
            .enqueue(&number, of(group).priority(priority).header("h", "v"))
            .await
            .unwrap();
    }
    queue
        .enqueue(&6, EnqueueOpts::default().priority(3))
        .await
        .unwrap();
    let [b, plain, second, first] = claim(&queue, [5, 6, 2, 1]).await;
    assert_eq!(
        (b.group.as_deref(), plain.group.as_deref()),
        (Some("b"), None)
    );
    assert_eq!(Vec::from_iter(b.headers.iter()), [("h", "v")]);
    claim(&queue, []).await;
    second.ack().await.unwrap();
    claim(&queue, [3]).await;
    first.ack().await.unwrap();
    claim(&queue, [4]).await;
}

/// No job overtakes one that waits for its retry or the end of its snooze, or whose claim has lapsed.
// Guarantees: Y8
pub(super) async fn a_retried_job_keeps_its_place<H: Harness>(h: &H) {
    let (_, queue) = open(h, serial()).await;
    put(&queue, "a", [1, 2]).await;
    for way in 0..3 {
        let [job] = claim(&queue, [1]).await;
        match way {
            0 => assert!(job.retry("busy", Some(60)).await.unwrap()),
            1 => assert!(job.snooze(60).await.unwrap()),
            _ => {}
        }
        claim(&queue, []).await;
        h.advance(400);
    }
    assert_eq!(run_all(&queue).await, [1, 2]);
}

/// A delayed job holds up nothing, and joins its group at the time when it is ready.
// Guarantees: Y8
pub(super) async fn a_delayed_job_joins_when_it_is_ready<H: Harness>(h: &H) {
    let (store, queue) = open(h, serial()).await;
    queue.enqueue(&3, of("a").delay(MINUTE)).await.unwrap();
    queue.enqueue(&5, of("a").delay(10 * MINUTE)).await.unwrap();
    put(&queue, "a", [1, 2]).await;
    h.advance(120);
    put(&queue, "a", [4]).await;
    assert_eq!(run_all(&queue).await, [1, 2, 3, 4]);
    let next = store.engine().next_ready("work").await.unwrap().unwrap();
    assert!(7 * MINUTE < next && next <= 8 * MINUTE, "{next:?}");
    h.advance(480);
    assert_eq!(run_all(&queue).await, [5]);
}

/// A clock that is set back changes no order and strands no job.
// Guarantees: Y8
pub(super) async fn groups_survive_a_clock_that_is_set_back<H: Harness>(h: &H) {
    let (_, queue) = open(h, serial()).await;
    queue.enqueue(&4, of("a").delay(10 * MINUTE)).await.unwrap();
    put(&queue, "a", [1]).await;
    h.advance(3600);
    put(&queue, "a", [2]).await;
    let [first] = claim(&queue, [1]).await;
    h.advance(-3600);
    put(&queue, "a", [3]).await;
    first.ack().await.unwrap();
    assert_eq!(run_all(&queue).await, [2, 3]);
    h.advance(600);
    assert_eq!(run_all(&queue).await, [4]);
}

/// Waiting jobs expire, are cancelled and are replaced like pending ones, and a next run waits in its group.
// Guarantees: Y8
pub(super) async fn waiting_jobs_expire_and_are_cancelled_and_replaced<H: Harness>(h: &H) {
    let (_, queue) = open(h, serial()).await;
    let unique = async |key, number: i64, on_conflict| {
        queue
            .clone()
            .typed()
            .job(&number)
            .unique(key, on_conflict)
            .group("a")
            .send()
            .await
            .unwrap()
            .outcome
    };
    unique("first", 1, OnConflict::Keep).await;
    let expiring = queue.enqueue(&0, of("a").expires(MINUTE)).await.unwrap();
    unique("second", 0, OnConflict::Keep).await;
    let ids = put(&queue, "a", [0, 3]).await;
    let [first] = claim(&queue, [1]).await;
    assert_eq!(
        unique("second", 2, OnConflict::Replace).await,
        EnqueueOutcome::Replaced
    );
    assert_eq!(
        unique("second", 0, OnConflict::Keep).await,
        EnqueueOutcome::Kept
    );
    assert_eq!(
        unique("first", 4, OnConflict::RunAgain).await,
        EnqueueOutcome::WillRunAgain
    );
    assert!(queue.cancel(ids[0]).await.unwrap());
    h.advance(60);
    assert!(queue.cancel(first.id).await.unwrap());
    assert_eq!(run_all(&queue).await, [2, 3, 4]);
    assert_eq!(
        queue.get_job(expiring).await.unwrap().unwrap().state,
        JobState::Dead
    );
}

/// The next job opens after a death.
// Guarantees: Y9
pub(super) async fn a_dead_job_frees_its_group<H: Harness>(h: &H) {
    let (_, queue) = open(h, serial()).await;
    put(&queue, "a", [1, 2]).await;
    let [job] = claim(&queue, [1]).await;
    job.fail(None).await.unwrap();
    assert_eq!(queue.held_groups(9).await.unwrap(), []);
    claim(&queue, [2]).await;
}

/// With `hold_on_dead` the group waits, and only it, until the job is requeued in its place or purged.
// Guarantees: Y9
pub(super) async fn a_dead_job_can_hold_its_group<H: Harness>(h: &H) {
    let (_, queue) = open(h, serial().hold_on_dead()).await;
    put(&queue, "a", [1, 2, 3]).await;
    for round in 0..3 {
        let [job] = claim(&queue, [1]).await;
        let id = job.id;
        job.fail(None).await.unwrap();
        put(&queue, "b", [9]).await;
        assert_eq!(run_all(&queue).await, [9]);
        assert_eq!(
            queue.held_groups(9).await.unwrap(),
            [alkstore::HeldGroup::new("a".into(), id, 2)]
        );
        let mut wakes = queue.listen().await.unwrap();
        match round {
            2 => assert_eq!(queue.purge_dead(|_| true, 9).await.unwrap().changed, 1),
            _ => assert!(queue.requeue(id).await.unwrap().is_some()),
        }
        within(h, wakes.recv()).await.unwrap();
    }
    assert_eq!(run_all(&queue).await, [2, 3]);
}

/// With a retention of zero, the sweep that finds a job expired would otherwise delete it at once.
// Guarantees: Y9
pub(super) async fn retention_spares_a_job_that_holds_its_group<H: Harness>(h: &H) {
    let (store, _) = open(h, serial().hold_on_dead()).await;
    let opts = QueueOpts::default().dead_letter_retention(Duration::ZERO);
    let queue = store.queue("work", opts).unwrap();
    put(&queue, "failed", [1, 2]).await;
    let [job] = claim(&queue, [1]).await;
    job.fail(None).await.unwrap();
    for opts in [of("expired"), EnqueueOpts::default()] {
        queue.enqueue(&3, opts.expires(MINUTE)).await.unwrap();
    }
    put(&queue, "expired", [4]).await;
    h.advance(3600);
    // Only the job without a group blocks nothing.
    let swept = queue.sweep_expired().await.unwrap();
    assert_eq!((swept.expired, swept.purged), (2, 1));
    claim(&queue, []).await;
    assert_eq!(queue.held_groups(9).await.unwrap().len(), 2);

    queue.set_policy(serial()).await.unwrap();
    assert_eq!(queue.sweep_expired().await.unwrap().purged, 2);
}

/// A group with many jobs has only its open ones ahead of another's first, within one second too.
// Guarantees: Y10
pub(super) async fn groups_take_turns<H: Harness>(h: &H) {
    let (_, queue) = open(h, Policy::default().group_limit(2)).await;
    put(&queue, "large", [1; 300]).await;
    put(&queue, "small", [2; 3]).await;
    let mut order = Vec::new();
    for nth in 0..13 {
        if nth == 10 {
            put(&queue, "late", [3]).await;
        }
        order.push(run_one(&queue).await.unwrap());
    }
    assert_eq!(order, [1, 2, 1, 2, 1, 2, 1, 1, 1, 1, 1, 1, 3]);
}

/// An open transaction delays no enqueue into its group, and its job opens although the group was emptied before
/// the commit. Nor does a cancel that is rolled back lose a job or its place.
// Guarantees: Y11
pub(super) async fn open_transactions_strand_no_job<H: Harness>(h: &H) {
    let (store, queue) = open(h, serial()).await;
    let mut tx = store.begin_tx().await.unwrap();
    queue
        .clone()
        .typed()
        .job(&1)
        .group("a")
        .send_tx(&mut tx)
        .await
        .unwrap();
    if h.concurrent_writers() {
        within(h, put(&queue, "a", [0])).await;
        assert_eq!(run_all(&queue).await, [0]);
    }
    tx.commit().await.unwrap();
    let [job] = claim(&queue, [1]).await;
    let ids = put(&queue, "a", [2, 3]).await;
    for commits in [true, false] {
        let mut tx = store.begin_tx().await.unwrap();
        match commits {
            true => assert!(tx.ack_tx(&job).await.unwrap()),
            false => assert!(queue.cancel_tx(&mut tx, ids[0]).await.unwrap()),
        }
        if h.concurrent_writers() {
            claim(&queue, []).await;
        }
        if commits {
            tx.commit().await
        } else {
            tx.rollback().await
        }
        .unwrap();
    }
    assert_eq!(run_all(&queue).await, [2, 3]);
}

/// Workers of two stores run each job of concurrent producers, one at a time and in order for each group.
// Guarantees: Y11
pub(super) async fn concurrent_groups_run_in_order<H: Harness>(h: &H) {
    let (store, queue) = open(h, serial()).await;
    const JOBS: i64 = 15;
    let (seen, stop) = (Arc::new(Mutex::new([0; 4])), StopToken::new());
    let workers = [store, h.open().await].map(|store| {
        let worker = store.worker("w", Arc::clone(&seen)).handle(
            work(&store).typed().slots(4),
            async |attempt: Attempt<Arc<Mutex<[i64; 4]>>>, (group, number): (usize, i64)| {
                assert_eq!(attempt.state.lock().unwrap()[group], number);
                tokio::task::yield_now().await;
                attempt.state.lock().unwrap()[group] += 1;
                Ok(Done)
            },
        );
        tokio::spawn(worker.run(stop.clone()))
    });
    let queue = &queue;
    join_all((0..4).map(|group| async move {
        for number in 0..JOBS {
            queue
                .enqueue(&(group, number), of(&format!("{group}")))
                .await
                .unwrap();
        }
    }))
    .await;
    eventually(h, || async {
        (*seen.lock().unwrap() == [JOBS; 4]).then_some(())
    })
    .await;
    stop.cancel();
    for worker in workers {
        assert_eq!(worker.await.unwrap().unwrap().retried, 0);
    }
}

/// Waiting jobs are found, listed and counted, and the lack of a worker shows.
// Guarantees: Y12
pub(super) async fn waiting_jobs_are_visible<H: Harness>(h: &H) {
    let (store, queue) = open(h, serial()).await;
    let ids = put(&queue, "a", [1, 2, 3]).await;
    put(&queue, "b", [4, 5]).await;
    h.advance(100);
    assert!(store.stats().await.unwrap().queues[0].oldest_ready_s >= Some(100));
    queue.claim_one("w").await.unwrap().unwrap();
    let job = queue.get_job(ids[1]).await.unwrap().unwrap();
    assert_eq!((job.state, job.claim_expires_at), (JobState::Waiting, None));
    assert_eq!(listed(&queue, JobState::Waiting).await, [2, 3, 5]);
    assert_eq!(listed(&queue, JobState::Pending).await, [4]);
    assert_eq!(listed(&queue, JobState::Processing).await, [1]);
    let stats = &store.stats().await.unwrap().queues[0];
    assert_eq!(
        [stats.waiting, stats.ready, stats.processing, stats.delayed].map(|count| count.at_least),
        [3, 1, 1, 0]
    );
}

/// A batch with keys, a next run and a replaced job are in the order of their first enqueues.
// Guarantees: Y8
pub(super) async fn unique_jobs_keep_the_order_of_their_enqueues<H: Harness>(h: &H) {
    let (_, queue) = open(h, serial()).await;
    let unique = async |jobs: &[(&str, i64)]| {
        let (queue, mut keys) = (queue.clone().typed(), jobs.iter().map(|(key, _)| *key));
        let jobs = queue.each(jobs.iter().map(|(_, number)| number)).group("a");
        jobs.unique_by(|_| keys.next().unwrap(), OnConflict::RunAgain)
            .send()
            .await
            .unwrap()
    };
    unique(&[("z", 1), ("y", 0), ("x", 3)]).await;
    let [first] = claim(&queue, [1]).await;
    unique(&[("z", 4)]).await;
    put(&queue, "a", [5]).await;
    queue.enqueue(&6, of("a").delay(MINUTE)).await.unwrap();
    h.advance(120);
    unique(&[("y", 2)]).await;
    first.ack().await.unwrap();
    assert_eq!(run_all(&queue).await, [2, 3, 4, 5, 6]);
}

/// A replaced job and a next run stay behind a delayed job that was ready before them, also in a copy.
// Guarantees: Y8
pub(super) async fn no_use_of_a_key_passes_a_delayed_job_that_is_ready<H: Harness>(h: &H) {
    let (store, queue) = open(h, serial()).await;
    let unique = async |key, number: i64| {
        queue
            .clone()
            .typed()
            .job(&number)
            .unique(key, OnConflict::RunAgain)
            .group("a")
            .send()
            .await
            .unwrap()
    };
    unique("running", 0).await;
    let [running] = claim(&queue, [0]).await;
    queue.enqueue(&2, of("a").delay(MINUTE)).await.unwrap();
    unique("before", 0).await;
    h.advance(120);
    for (key, number) in [("running", 3), ("after", 0), ("after", 4), ("before", 1)] {
        unique(key, number).await;
    }
    running.ack().await.unwrap();
    let other = H::new().await;
    other.advance(120);
    let copy = other.open().await;
    crate::transfer::copy(&store, &copy).await;
    for queue in [queue.clone(), work(&copy)] {
        assert_eq!(run_all(&queue).await, [1, 2, 3, 4]);
    }
}

/// A job that is replaced without a delay, or into another group, joins its group then, unless it had joined before.
// Guarantees: Y8
pub(super) async fn a_job_that_loses_its_delay_passes_none_that_has_joined<H: Harness>(h: &H) {
    let (_, queue) = open(h, serial()).await;
    let typed = queue.clone().typed();
    let replace = async |key, number: i64, opts| {
        let job = typed.job(&number).unique(key, OnConflict::Replace);
        job.__exact(opts).send().await.unwrap()
    };
    replace("moved", 0, of("b")).await;
    replace("late", 0, of("a").delay(60 * MINUTE)).await;
    replace("ready", 0, of("a").delay(2 * MINUTE)).await;
    queue.enqueue(&2, of("a").delay(MINUTE)).await.unwrap();
    put(&queue, "a", [1]).await;
    h.advance(180);
    put(&queue, "a", [4]).await;
    replace("late", 5, of("a")).await;
    replace("ready", 3, of("a")).await;
    replace("moved", 6, of("a")).await;
    put(&queue, "a", [7]).await;
    assert_eq!(run_all(&queue).await, [1, 2, 3, 4, 5, 6, 7]);
}

/// A job that a transaction replaces several times has its place from the call that takes its delay.
// Guarantees: Y8
pub(super) async fn replacements_in_a_transaction_keep_the_order_of_their_calls<H: Harness>(h: &H) {
    let (store, queue) = open(h, serial()).await;
    let (now, late) = (|| of("a"), || of("a").delay(60 * MINUTE));
    let calls = [
        vec![
            (true, 0, late()),
            (true, 0, late()),
            (true, 1, now()),
            (false, 2, now()),
        ],
        vec![
            (true, 0, now()),
            (true, 0, now()),
            (false, 1, now()),
            (true, 0, late()),
            (true, 2, now()),
        ],
    ];
    let typed = queue.clone().typed();
    for calls in calls {
        let mut tx = store.begin_tx().await.unwrap();
        for (has_key, number, opts) in calls {
            let job = typed.job(&number).__exact(opts);
            if has_key {
                let replace = job.unique("key", OnConflict::Replace);
                replace.send_tx(&mut tx).await.unwrap();
            } else {
                job.send_tx(&mut tx).await.unwrap();
            }
        }
        tx.commit().await.unwrap();
        assert_eq!(run_all(&queue).await, [1, 2]);
    }
}

/// A dead job runs again without its key if a later job of its held group has taken that.
// Guarantees: Y9
pub(super) async fn a_held_job_is_requeued_although_its_key_is_taken<H: Harness>(h: &H) {
    let (_, queue) = open(h, serial().hold_on_dead()).await;
    let unique = async |number: i64| {
        queue
            .clone()
            .typed()
            .job(&number)
            .unique("key", OnConflict::Keep)
            .group("a")
            .send()
            .await
            .unwrap()
            .id
    };
    let id = unique(1).await;
    let [job] = claim(&queue, [1]).await;
    job.fail(None).await.unwrap();
    unique(2).await;
    assert!(queue.requeue(id).await.unwrap().is_some());
    assert_eq!(run_all(&queue).await, [1, 2]);
}

/// Claims pass any number of jobs that a transaction is cancelling, and open those before them in a group.
// Guarantees: Y11
pub(super) async fn locked_jobs_hold_up_only_those_behind_them<H: Harness>(h: &H) {
    let (store, queue) = open(h, Policy::default().limit(2)).await;
    let plain = queue
        .clone()
        .typed()
        .each(&Vec::from_iter(1..=41))
        .send()
        .await
        .unwrap();
    let grouped = put(&queue, "a", [42, 43]).await;
    let mut tx = store.begin_tx().await.unwrap();
    for id in plain[..40].iter().chain(&grouped[1..]) {
        queue.cancel_tx(&mut tx, *id).await.unwrap();
    }
    if !h.concurrent_writers() {
        tx.commit().await.unwrap();
    }
    claim(&queue, [41, 42]).await;
}
