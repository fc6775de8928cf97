use alkstore::JobState;

use super::*;
use crate::support::{Clock, attempts, default_job, job_of, never};

/// Without a runner no schedule fires, however overdue it is.
// Guarantees: C3
pub(super) async fn nothing_fires_without_a_runner<H: Harness>(h: &H) {
    let store = h.open().await;
    schedule(&store, "tick", "@every 1s").await;
    h.advance(1000);
    wake_runners(&store).await;
    assert_eq!(job_in_quiet_period(h, &queue(&store, "tick")).await, None);
}

/// A schedule fires in the second of its boundary, and not earlier.
// Guarantees: C3
pub(super) async fn a_schedule_fires_in_the_second_of_its_boundary<H: Harness>(h: &H) {
    let store = h.open().await;
    let clock = Clock::new(h, &store);
    for () in attempts() {
        let (due, early) = (queue(&store, "due"), queue(&store, "early"));
        let boundary = schedule(&store, "due", "@every 100s").await.next_at;
        let not_yet = schedule(&store, "early", "@every 101s").await.next_at;
        clock.advance_to(boundary).await;
        let runner = Runner::start(&store);
        let fired = within(h, next_job(&due)).await;
        // The runner reads both schedules at the same time.
        tokio::time::sleep(h.quiet_period()).await;
        let too_early = early.claim_batch("w", 1).await.unwrap();
        early.ack_batch(&too_early).await.unwrap();
        let exact = not_yet == boundary + 1 && clock.shows(boundary).await;
        runner.stop(h).await;
        if exact {
            assert_eq!((fired.created_at, fired.run_at), (boundary, boundary));
            assert!(too_early.is_empty());
            return;
        }
        store.unschedule("due").await.unwrap();
        store.unschedule("early").await.unwrap();
        // Ack the leftovers, or they would return in a later round when their leases expire.
        for queue in [early, due] {
            let leftovers = queue.claim_batch("w", 100).await.unwrap();
            queue.ack_batch(&leftovers).await.unwrap();
        }
    }
}

/// Each boundary that has passed fires one job.
// Guarantees: C3
pub(super) async fn each_elapsed_boundary_fires_once<H: Harness>(h: &H) {
    let store = h.open().await;
    let first = schedule(&store, "tick", "@every 1h").await.next_at;
    h.advance(5 * 3600 + 1800);
    let tick = queue(&store, "tick");
    let runner = Runner::start(&store);
    let jobs = fired(h, &tick, 5).await;
    let ids: Vec<_> = jobs.iter().map(|job| job.id).collect();
    assert!(
        ids.is_sorted_by(|earlier, later| earlier < later),
        "the fired jobs' ids must ascend: {ids:?}"
    );
    wake_runners(&store).await;
    assert_eq!(job_in_quiet_period(h, &tick).await, None);
    for boundary in [6, 7] {
        h.advance(3600);
        wake_runners(&store).await;
        fired(h, &tick, 1).await;
        let next_at = schedule(&store, "tick", "@every 1h").await.next_at;
        assert_eq!(next_at, first + boundary * 3600);
    }
    runner.stop(h).await;
}

/// Of more than 64 missed boundaries 64 fire and the others never do. The next boundary keeps its
/// phase.
// Guarantees: C3
pub(super) async fn at_most_64_boundaries_are_caught_up_and_the_phase_stays<H: Harness>(h: &H) {
    let store = h.open().await;
    let first = schedule(&store, "tick", "@every 1h").await.next_at;
    h.advance(200 * 3600 + 1800);
    let tick = queue(&store, "tick");
    let runner = Runner::start(&store);
    fired(h, &tick, 64).await;
    wake_runners(&store).await;
    assert_eq!(job_in_quiet_period(h, &tick).await, None);
    let next_at = schedule(&store, "tick", "@every 1h").await.next_at;
    assert_eq!(next_at, first + 200 * 3600);
    h.advance(3600);
    wake_runners(&store).await;
    fired(h, &tick, 1).await;
    runner.stop(h).await;
}

/// All of 64 missed boundaries fire.
// Guarantees: C3
pub(super) async fn exactly_64_boundaries_are_all_caught_up<H: Harness>(h: &H) {
    let store = h.open().await;
    let first = schedule(&store, "tick", "@every 1d").await.next_at;
    h.advance(64 * 86_400 + 3600);
    let runner = Runner::start(&store);
    fired(h, &queue(&store, "tick"), 64).await;
    assert_eq!(
        schedule(&store, "tick", "@every 1d").await.next_at,
        first + 64 * 86_400
    );
    runner.stop(h).await;
}

/// Many schedules can be due at the same time, each with its own limit. Others do not fire.
// Guarantees: C3
pub(super) async fn schedules_fire_independently<H: Harness>(h: &H) {
    let store = h.open().await;
    schedule(&store, "hourly", "@every 1h").await;
    schedule(&store, "yearly", "@every 365d").await;
    for number in 0..40 {
        let name = format!("daily-{number}");
        let opts = ScheduleOpts::default();
        store
            .schedule(&name, "@every 1d", "daily", &number, opts)
            .await
            .unwrap();
    }
    h.advance(4 * 86_400 + 1800);
    let runner = Runner::start(&store);
    let mut payloads: Vec<i32> = Vec::new();
    for job in fired(h, &queue(&store, "daily"), 160).await {
        payloads.push(job.payload_as().unwrap());
    }
    payloads.sort_unstable();
    let expected: Vec<_> = (0..40).flat_map(|number| [number; 4]).collect();
    assert_eq!(payloads, expected);
    fired(h, &queue(&store, "hourly"), 64).await;
    fired(h, &queue(&store, "yearly"), 0).await;
    runner.stop(h).await;
}

/// A fired job has the default options of a queue, and `run_at` is its boundary.
// Guarantees: C4
pub(super) async fn a_fired_job_has_the_default_settings<H: Harness>(h: &H) {
    let store = h.open().await;
    let payload = serde_json::json!({"b": [1, null, "é"], "a": 1.0});
    let opts = ScheduleOpts::default();
    let registered = store.schedule("tick", "@every 1h", "jobs", &payload, opts);
    let boundary = registered.await.unwrap().next_at;
    h.advance(3700);
    // The options of another handle do not apply.
    let opts = QueueOpts::default()
        .max_attempts(9)
        .backoff_base(Duration::ZERO);
    let jobs = store.queue("jobs", opts).unwrap();
    let runner = Runner::start(&store);
    let job = within(h, next_job(&jobs)).await;
    runner.stop(h).await;
    let claimed_at = job.claimed_at.unwrap();
    let expected = job_of! {
        state: JobState::Processing,
        run_at: boundary,
        claims: 1,
        attempts: 1,
        worker_id: Some("w".to_owned()),
        claimed_at: Some(claimed_at),
        claim_expires_at: Some(claimed_at + 300),
        ..default_job(job.id, "jobs", &serde_json::to_vec(&payload).unwrap(), job.created_at)
    };
    assert_eq!(job, expected);
}

/// The options of a schedule override the defaults. The lifetime of a job starts when it is fired.
// Guarantees: C4
pub(super) async fn a_fired_job_has_the_options_of_its_schedule<H: Harness>(h: &H) {
    let store = h.open().await;
    let clock = Clock::new(h, &store);
    let opts = ScheduleOpts::default().priority(-7).max_attempts(11);
    let opts = opts.expires(Duration::from_secs(1000));
    store
        .schedule("tick", "@every 1h", "tick", &1, opts)
        .await
        .unwrap();
    h.advance(2 * 3600 + 1800);
    let before = clock.now().await;
    let runner = Runner::start(&store);
    for job in fired(h, &queue(&store, "tick"), 2).await {
        assert!(job.created_at >= before);
        assert_eq!((job.priority, job.max_attempts), (-7, 11));
        assert_eq!(job.expires_at, Some(job.created_at + 1000));
        assert_eq!((job.visibility_timeout_s, job.backoff_base_s), (300, 5));
    }
    runner.stop(h).await;
}

/// A schedule that was replaced fires with its new values only.
// Guarantees: C4
pub(super) async fn a_replaced_schedule_fires_with_its_new_values<H: Harness>(h: &H) {
    let store = h.open().await;
    let opts = ScheduleOpts::default().priority(5).max_attempts(9);
    let opts = opts.expires(Duration::from_secs(7));
    store
        .schedule("tick", "@every 1h", "before", &1, opts)
        .await
        .unwrap();
    let opts = ScheduleOpts::default().priority(2);
    store
        .schedule("tick", "@every 1h", "after", &2, opts)
        .await
        .unwrap();
    h.advance(3700);
    let runner = Runner::start(&store);
    let jobs = fired(h, &queue(&store, "after"), 1).await;
    assert_eq!(jobs[0].payload, b"2");
    assert_eq!(
        (jobs[0].priority, jobs[0].max_attempts, jobs[0].expires_at),
        (2, 3, None)
    );
    fired(h, &queue(&store, "before"), 0).await;
    runner.stop(h).await;
}

/// A deleted schedule does not fire, even if its boundary had passed.
// Guarantees: C4
pub(super) async fn a_deleted_schedule_does_not_fire<H: Harness>(h: &H) {
    let store = h.open().await;
    schedule(&store, "kept", "@every 1h").await;
    schedule(&store, "overdue", "@every 1h").await;
    h.advance(3700);
    assert!(store.unschedule("overdue").await.unwrap());
    let runner = Runner::start(&store);
    fired(h, &queue(&store, "kept"), 1).await;
    assert!(store.unschedule("kept").await.unwrap());
    h.advance(3700);
    wake_runners(&store).await;
    fired(h, &queue(&store, "kept"), 0).await;
    fired(h, &queue(&store, "overdue"), 0).await;
    runner.stop(h).await;
}

/// A fired job wakes the receivers of its queue in every process.
// Guarantees: W4, C4
pub(super) async fn a_fired_job_wakes_its_queue<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    schedule(&store, "tick", "@every 1h").await;
    let mut here = queue(&store, "tick").listen().await.unwrap();
    let mut there = queue(&other, "tick").listen().await.unwrap();
    never(h, here.recv()).await;
    h.advance(3700);
    let runner = Runner::start(&store);
    for wakes in [&mut here, &mut there] {
        let wake = within(h, wakes.recv()).await.expect("the receiver is open");
        assert_eq!(wake.channel(), "tick");
    }
    runner.stop(h).await;
}

/// An idle runner notices at once that another process has registered a schedule.
// Guarantees: C5
pub(super) async fn a_new_schedule_is_noticed_at_once<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let clock = Clock::new(h, &store);
    let runner = idle_and_overdue(h, &store).await;
    let now = clock.now().await;
    schedule(&other, "new", "@every 2h").await;
    assert_looked_at_once(h, &store, now).await;
    runner.stop(h).await;
}

/// An idle runner notices at once that another process has changed a schedule.
// Guarantees: C5
pub(super) async fn a_changed_schedule_is_noticed_at_once<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let clock = Clock::new(h, &store);
    schedule(&store, "tick", "@every 100d").await;
    let runner = idle_and_overdue(h, &store).await;
    let now = clock.now().await;
    schedule(&other, "tick", "@every 2h").await;
    assert_looked_at_once(h, &store, now).await;
    runner.stop(h).await;
}

/// Starts a leader that sleeps and has not noticed the last boundary of "marker".
async fn idle_and_overdue<H: Harness>(h: &H, store: &Store<H::Engine>) -> Runner {
    schedule(store, "marker", "@every 1h").await;
    h.advance(3600);
    let runner = Runner::start(store);
    fired(h, &queue(store, "marker"), 1).await;
    h.advance(3600);
    runner
}

/// Asserts that the runner has read the schedules at once, because it then also fires "marker".
/// An idle runner reads them only after seconds.
async fn assert_looked_at_once<H: Harness>(h: &H, store: &Store<H::Engine>, now: i64) {
    let fired_at = within(h, next_job(&queue(store, "marker")))
        .await
        .created_at;
    assert!(fired_at - now <= 3, "it took {} seconds", fired_at - now);
}

/// A schedule keeps all queue options, also when it is replaced or copied, and its jobs have them.
// Guarantees: C9
pub(super) async fn a_fired_job_has_the_queue_options_of_its_schedule<H: Harness>(h: &H) {
    let (source, seconds) = (H::new().await, Duration::from_secs);
    let (first, store) = (source.open().await, h.open().await);
    let opts = QueueOpts::default()
        .lease(seconds(70))
        .max_attempts(9)
        .backoff_base(seconds(3600))
        .backoff_max(seconds(7200))
        .dead_letter_retention(seconds(80));
    let opts = ScheduleOpts::default().queue_opts(opts);
    schedule(&first, "tick", "@every 1h").await;
    first
        .schedule("tick", "@every 1h", "tick", &1, opts)
        .await
        .unwrap();
    first
        .copy_to(&store, "test")
        .await
        .unwrap()
        .finish(|_| ())
        .await
        .unwrap();
    h.advance(3600);
    let runner = Runner::start(&store);
    let job = &fired(h, &queue(&store, "tick"), 1).await[0];
    assert_eq!((job.visibility_timeout_s, job.max_attempts), (70, 9));
    assert_eq!((job.backoff_base_s, job.backoff_max_s), (3600, Some(7200)));
    assert_eq!(job.dead_letter_retention_s, Some(80));
    runner.stop(h).await;
}
