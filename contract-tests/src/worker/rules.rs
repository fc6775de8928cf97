//! Workers with expiries, pauses, rates and progress.

use alkstore::engine::{Backend as _, EXPIRED, Policies as _};
use alkstore::{Policy, Waited};
use tokio::time::sleep;

use super::*;
use crate::Extension;

const HOUR: Duration = Duration::from_secs(3600);

/// The token is cancelled at the expiry, and the failure that follows is the job's death. A job that expires while it
/// waits for a slot does not start.
// Guarantees: K3
pub(super) async fn an_expiry_cancels_its_attempt<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let ids = queue
        .each(&[0, 1])
        .expires(Duration::from_secs(3))
        .send()
        .await
        .unwrap();
    let started = Arc::new(AtomicUsize::new(0));
    let worker = store.worker("w", Arc::clone(&started));
    let running = Running::start(worker.handle(
        queue.slots(1).__prefetch(1),
        async |attempt, _| {
            attempt.state.fetch_add(1, Ordering::SeqCst);
            attempt.cancel.cancelled().await;
            Err::<Done, _>("interrupted".into())
        },
    ));
    all_ended(h, &queue, &ids).await;
    assert_eq!(running.stop(h).await.retried, 0);
    assert_eq!(started.load(Ordering::SeqCst), 1);
    for id in ids {
        let dead = job(&queue, id).await;
        assert_eq!(dead.last_error.as_deref(), Some(EXPIRED));
        assert!(dead.died_at >= dead.expires_at, "{dead:?}");
    }
}

/// No job of a rate is claimed while other handlers have all turns, or requests all connections.
// Guarantees: Y7
pub(super) async fn a_rated_job_is_claimed_when_it_can_start<H: Harness>(h: &H) {
    let (store, queue) = (h.open().await, jobs(&h.open().await));
    let connections = store.engine().max_transactions().unwrap_or(0);
    let rate = Policy::default().rate(100, Duration::from_secs(1));
    queue.set_policy(rate).await.unwrap();
    for by_handlers in [true, false].into_iter().filter(|_| connections > 0) {
        let ids = put(&queue, 0..3).await;
        let (release, busy) = (StopToken::new(), Arc::new(AtomicUsize::new(0)));
        let others = store.queue("other", QueueOpts::default()).unwrap().typed();
        let turns = (connections - connections.div_ceil(5)).max(1);
        let (turns, requests) = if by_handlers {
            (turns, 0)
        } else {
            (0, connections)
        };
        put(&others, vec![0; turns]).await;
        let other = store.worker("other", (release.clone(), Arc::clone(&busy)));
        let other = Running::start(other.handle_tx(
            others.slots(connections),
            async |_, attempt, _| {
                attempt.state.1.fetch_add(1, Ordering::SeqCst);
                attempt.state.0.cancelled().await;
                Ok(Done)
            },
        ));
        eventually(h, async || {
            (busy.load(Ordering::SeqCst) == turns).then_some(())
        })
        .await;
        let mut held = Vec::new();
        for _ in 0..requests {
            held.push(store.begin_tx().await.unwrap());
        }
        let worker = store.worker("w", ());
        let running =
            Running::start(worker.handle_tx(jobs(&store).slots(8), async |_, _, _| Ok(Done)));
        sleep(Duration::from_millis(500)).await;
        assert_eq!(
            job(&queue, ids[0]).await.claims,
            0,
            "the job was claimed before it could start (by_handlers: {by_handlers})"
        );
        release.cancel();
        drop(held);
        all_ended(h, &queue, &ids).await;
        assert_eq!(running.stop(h).await.done, 3);
        other.stop(h).await;
    }
}

/// A worker that claims ahead runs a whole burst, whether the rate is set before its start or after it.
// Guarantees: Y7
pub(super) async fn a_prefetch_wastes_no_burst<H: Harness>(h: &H) {
    let store = h.open().await;
    for name in ["before", "after"] {
        let queue = store.queue(name, QueueOpts::default()).unwrap().typed();
        let worker = store.worker("w", ());
        let mut worker = Some(worker.handle(queue.slots(2).__prefetch(50), async |_, _| Ok(Done)));
        let early = worker.take_if(|_| name == "after").map(Running::start);
        if early.is_some() {
            all_ended(h, &queue, &put(&queue, [0]).await).await;
        }
        let rate = Policy::default().rate(20, HOUR).burst(20);
        queue.set_policy(rate).await.unwrap();
        let ids = put(&queue, 0..21).await;
        let running = early.or(worker.map(Running::start)).unwrap();
        all_ended(h, &queue, &ids[..20]).await;
        assert_eq!(running.stop(h).await.released, 0);
        assert_eq!(job(&queue, ids[20]).await.claims, 0);
    }
}

/// Jobs that were claimed ahead go back without an attempt after a pause, a new rate or a new limit.
// Guarantees: K1
pub(super) async fn prefetched_jobs_follow_a_pause_and_a_new_rate<H: Harness>(h: &H) {
    let store = h.open().await;
    for name in ["pause", "rate", "limit"] {
        if name == "rate" && Extension::Policies.skips(h) {
            return;
        }
        let queue = store.queue(name, QueueOpts::default()).unwrap().typed();
        let ids = put(&queue, 0..5).await;
        // This job will fill the limit.
        let _held = queue.claim_one("other").await.unwrap();
        let (started, release) = (StopToken::new(), StopToken::new());
        let worker = store.worker("w", (started.clone(), release.clone()));
        let running = Running::start(worker.handle(
            queue.slots(1).__prefetch(100),
            async |attempt, _| {
                attempt.state.0.cancel();
                attempt.state.1.cancelled().await;
                Ok(Done)
            },
        ));
        within(h, started.cancelled()).await;
        match name {
            "pause" => assert!(queue.pause().await.unwrap()),
            "limit" => queue.set_policy(Policy::default().limit(1)).await.unwrap(),
            _ => queue
                .set_policy(Policy::default().rate(1, HOUR))
                .await
                .unwrap(),
        }
        sleep(Duration::from_secs(1)).await;
        release.cancel();
        let back = async || {
            let last = queue
                .get_job(ids[4])
                .await
                .unwrap()
                .expect("it has not run");
            (last.state == JobState::Pending).then_some(last.attempts)
        };
        let attempts = eventually(h, back).await;
        let done = running.stop(h).await.done;
        assert!(
            done <= 1 + u64::from(name == "rate") && attempts == 0,
            "prefetched jobs ignored the {name}: {done} done, {attempts} attempts"
        );
    }
}

/// The last progress stays with a job that is retried, snoozed, dead, or released by a stop.
// Guarantees: Y4
pub(super) async fn the_last_progress_outlasts_its_attempt<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    let ids = put(&queue, 0..4).await;
    let stop = StopToken::new();
    let worker = store.worker("w", stop.clone()).grace(Duration::ZERO);
    let worker = worker
        .abort_after(Duration::ZERO)
        .handle(queue.slots(1), async |attempt, n| {
            attempt.progress(&10)?;
            attempt.progress(&70)?;
            match n {
                0 => Err("failed".into()),
                1 => Ok(Outcome::Snooze(HOUR)),
                2 => Ok(Outcome::Fail {
                    error: "wrong".to_owned(),
                }),
                _ => {
                    sleep(Duration::from_millis(100)).await;
                    attempt.state.cancel();
                    std::future::pending().await
                }
            }
        });
    within(h, worker.run(stop)).await.unwrap();
    for id in ids {
        let job = job(&queue, id).await;
        assert_eq!(job.progress_as().unwrap(), Some(70), "{job:?}");
    }
}

/// Without any worker, `wait` answers with the death of a job that expires before the call or during it.
// Guarantees: Y3
pub(super) async fn wait_answers_with_an_expiry<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    queue
        .set_policy(Policy::default().keep_done(HOUR))
        .await
        .unwrap();
    for timeout in [Duration::ZERO, Duration::MAX] {
        let id = alkstore::Queue::enqueue(&queue, &1, EnqueueOpts::default().expires(HOUR))
            .await
            .unwrap();
        // A wait may have read the expiry of a job that was replaced since.
        store.engine().expire_job(queue.name(), id).await.unwrap();
        let job = queue.get_job(id).await.unwrap().unwrap();
        assert_eq!(job.state, JobState::Pending);
        let mut waiting = Box::pin(queue.wait(id, timeout));
        if !timeout.is_zero() {
            never(h, &mut waiting).await;
        }
        h.advance(3600);
        let answer = within(h, waiting).await.unwrap();
        assert!(
            matches!(&answer, Waited::Dead(job) if job.last_error.as_deref() == Some(EXPIRED)),
            "{answer:?}"
        );
    }
    // A wait does not take a job from its handler.
    let id = alkstore::Queue::enqueue(
        &queue,
        &1,
        EnqueueOpts::default().expires(Duration::from_secs(60)),
    )
    .await
    .unwrap();
    let running = queue.claim_one("w").await.unwrap().unwrap();
    let opts = EnqueueOpts::default().expires(Duration::from_secs(60));
    let beside = alkstore::Queue::enqueue(&queue, &2, opts).await.unwrap();
    h.advance(60);
    let answer = queue.wait(beside, Duration::ZERO).await.unwrap();
    assert!(matches!(answer, Waited::Dead(_)), "{answer:?}");
    assert!(matches!(
        queue.wait(id, Duration::ZERO).await.unwrap(),
        Waited::Live(_)
    ));
    assert!(running.ack().await.unwrap());
}

/// A drain through time uses all claims of a rate, although its clock moves by whole seconds.
// Guarantees: K8
pub(super) async fn a_drain_follows_a_rate<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut total = 0;
    for (claims, period, seconds) in [(5, 1, 10), (40, 60, 75)] {
        let queue = store
            .queue(&format!("{claims}"), QueueOpts::default())
            .unwrap()
            .typed();
        let rate = Policy::default().rate(claims, Duration::from_secs(period));
        queue.set_policy(rate).await.unwrap();
        put(&queue, 0..200).await;
        let worker = store
            .worker("w", ())
            .handle(queue.slots(4), async |_, _| Ok(Done));
        let (clock, begun) = (h.clock(), std::time::Instant::now());
        let drained = worker.drain_for(&clock, Duration::from_secs(seconds));
        let done = drained.await.unwrap().done;
        // The clock also runs.
        let most = 51 + 5 * (begun.elapsed().as_secs() + 1);
        assert!(
            (48..=most).contains(&done),
            "{claims} in {period} s: {done}"
        );
        total += seconds;
        assert_eq!(clock.offset().load(Ordering::SeqCst).unsigned_abs(), total);
    }
}

/// A drain goes on while its claims do nothing but end the expired jobs before one that can run.
// Guarantees: K8
pub(super) async fn a_drain_passes_expired_jobs<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    queue
        .set_policy(Policy::default().group_limit(1))
        .await
        .unwrap();
    queue
        .each(&[0; 700])
        .group("a")
        .expires(HOUR)
        .send()
        .await
        .unwrap();
    queue.job(&1).group("a").send().await.unwrap();
    // The builder rounds the expiry up by a second.
    h.advance(3601);
    let worker = store
        .worker("w", ())
        .handle(queue.slots(1), async |_, _| Ok(Done));
    assert_eq!(within(h, worker.drain_now()).await.unwrap().done, 1);
}
