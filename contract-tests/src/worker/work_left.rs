//! `Summary::has_work_left` and `Worker::wait_for_rates`.

use alkstore::{HOUR, Policy, SECOND};

use super::*;
use crate::Extension;

const SUCCEEDS: i64 = 0;
const FAILS: i64 = 1;
const STOPS_THE_WORKER: i64 = 2;

/// Runs a worker until it is idle. Returns the number of done jobs, and whether work is left.
async fn run<H: Harness>(h: &H, store: &Store<H::Engine>, waits_for_rates: bool) -> (u64, bool) {
    let stop = StopToken::new();
    let mut worker = store.worker("w", stop.clone());
    if waits_for_rates {
        worker = worker.wait_for_rates();
    }
    let worker = worker.handle(jobs(store).slots(1), async |job, payload| {
        match payload {
            FAILS => return Err("503".into()),
            STOPS_THE_WORKER => job.state.cancel(),
            _ => {}
        }
        Ok(())
    });
    let summary = within(h, worker.run_until_idle(stop)).await.unwrap();
    (summary.done, summary.has_work_left)
}

/// Returns a policy for each kind of rate that the engine supports.
fn rates(h: &impl Harness, claims: i64, period: Duration) -> Vec<Policy> {
    let mut policies = vec![Policy::default().rate(claims, period)];
    if h.has(Extension::GroupRates) {
        policies.push(Policy::default().group_rate(claims, period));
    }
    policies
}

// Guarantees: K22
pub(super) async fn run_until_idle_reports_or_waits_for_rate_limited_jobs<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs(&store);
    for (fast, slow) in std::iter::zip(rates(h, 10, SECOND), rates(h, 1, HOUR)) {
        queue.set_policy(fast).await.unwrap();
        queue.each(&[SUCCEEDS; 4]).group("a").send().await.unwrap();
        assert_eq!(run(h, &store, true).await, (4, false), "{fast:?}");

        queue.set_policy(slow).await.unwrap();
        queue.each(&[SUCCEEDS; 2]).group("a").send().await.unwrap();
        h.advance(7200);
        assert_eq!(run(h, &store, false).await, (1, true), "{slow:?}");
        h.advance(7200);
        assert_eq!(run(h, &store, false).await, (1, false), "{slow:?}");
        h.advance(7200);
    }
}

// Guarantees: K22
pub(super) async fn only_due_jobs_in_the_workers_queues_count_as_work_left<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs_with_long_backoff(&store);
    let other = store.queue("other", QueueOpts::default()).unwrap();
    put(&other.typed(), [SUCCEEDS]).await;
    put(&queue, [SUCCEEDS, SUCCEEDS, FAILS]).await;
    let _running = queue.claim_one("busy").await.unwrap().unwrap();
    queue.job(&SUCCEEDS).delay(HOUR).send().await.unwrap();
    assert_eq!(run(h, &store, false).await, (1, false));

    queue.pause().await.unwrap();
    assert_eq!(run(h, &store, false).await, (0, false));
    put(&queue, [STOPS_THE_WORKER, SUCCEEDS]).await;
    assert_eq!(run(h, &store, false).await, (0, true));
    queue.resume().await.unwrap();
    assert_eq!(run(h, &store, false).await, (1, true));
    assert_eq!(run(h, &store, false).await, (1, false));
}

/// The rate isn't what holds these jobs back, so the worker doesn't wait for them.
// Guarantees: K22
pub(super) async fn jobs_behind_a_full_limit_count_as_work_left<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs_with_long_backoff(&store);
    let rated = Policy::default().rate(100, SECOND);
    for policy in [rated.limit(1), rated.group_limit(1)] {
        queue.set_policy(policy).await.unwrap();
        queue.each(&[SUCCEEDS; 2]).group("a").send().await.unwrap();
        h.advance(1);
        let running = queue.claim_one("busy").await.unwrap().unwrap();
        for waits in [false, true] {
            assert_eq!(run(h, &store, waits).await, (0, true), "{policy:?}");
        }
        assert!(running.ack().await.unwrap());
        assert_eq!(run(h, &store, true).await, (1, false), "{policy:?}");
    }
    // A job in backoff fills its group too.
    queue
        .each(&[FAILS, SUCCEEDS])
        .group("a")
        .send()
        .await
        .unwrap();
    assert_eq!(run(h, &store, true).await, (0, true));
}

// Guarantees: K22
pub(super) async fn wait_for_rates_waits_for_no_delay_backoff_pause_or_shutdown<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs_with_long_backoff(&store);
    for policy in rates(h, 1, HOUR / 4) {
        queue.set_policy(policy).await.unwrap();
        let failing = queue.job(&FAILS).group("a").send().await.unwrap();
        let delayed = queue.job(&SUCCEEDS).group("a").delay(HOUR);
        let delayed = delayed.send().await.unwrap();
        assert_eq!(run(h, &store, true).await, (0, false), "{policy:?}");

        queue.pause().await.unwrap();
        let due = queue.each(&[STOPS_THE_WORKER, SUCCEEDS]).group("b");
        let due = due.send().await.unwrap();
        assert_eq!(run(h, &store, true).await, (0, true), "{policy:?}");
        queue.resume().await.unwrap();
        h.advance(1000);
        assert_eq!(run(h, &store, true).await, (1, true), "{policy:?}");
        for id in [failing, delayed, due[1]] {
            assert!(queue.cancel(id).await.unwrap());
        }
    }
}

// Guarantees: K22, LR1
pub(super) async fn a_backoff_outside_its_group_is_work_left_only_when_due<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs_with_long_backoff(&store);
    let policy = Policy::default().group_limit(1).free_group_on_retry();
    queue.set_policy(policy).await.unwrap();
    queue
        .each(&[FAILS, SUCCEEDS])
        .group("a")
        .send()
        .await
        .unwrap();
    assert_eq!(run(h, &store, false).await, (1, false));
    queue.pause().await.unwrap();
    h.advance(7200);
    assert_eq!(run(h, &store, false).await, (0, true));
}

/// The burst takes longer to refill than the backoff lasts, so the length of the wait doesn't reveal its cause.
// Guarantees: K22
pub(super) async fn wait_for_rates_ignores_a_group_that_a_backoff_fills<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs_with_long_backoff(&store);
    let policy = Policy::default().group_limit(1).rate(1, HOUR).burst(5);
    queue.set_policy(policy).await.unwrap();
    let jobs = queue.each(&[FAILS, SUCCEEDS]).group("a");
    jobs.send().await.unwrap();
    assert_eq!(run(h, &store, true).await, (0, true));
}

/// The worker only reads the first 1,000 waiting jobs.
// Guarantees: K22, LR1
pub(super) async fn many_backoffs_in_an_unlimited_queue_are_not_work_left<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = jobs_with_long_backoff(&store);
    let policy = Policy::default().group_limit(1).free_group_on_retry();
    queue.set_policy(policy).await.unwrap();
    queue.each(&[FAILS; 2]).group("a").send().await.unwrap();
    // Delayed jobs wait in the same way as those in backoff, and are much quicker to create.
    let delayed = queue.each(&[SUCCEEDS; 1000]).group("a").delay(HOUR);
    delayed.send().await.unwrap();
    assert_eq!(run(h, &store, false).await, (0, false));
    // In a paused queue, the unread jobs are assumed to be due.
    queue.pause().await.unwrap();
    assert_eq!(run(h, &store, false).await, (0, true));
}
