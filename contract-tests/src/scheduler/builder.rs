//! Schedules of the builder, and their rules.

use std::time::SystemTime;

use alkstore::CatchUp::{All, Latest, Skip};
use alkstore::engine::Schedules as _;
use alkstore::{Error, MINUTE, SECOND, ScheduleBuilder, TypedQueue};

use super::wall_clock::*;
use super::*;

/// Starts a schedule of either kind that fires each hour.
fn hourly<'a, E: Engine>(
    queue: &'a TypedQueue<E, ()>,
    name: &str,
    is_cron: bool,
) -> ScheduleBuilder<'a, E> {
    match is_cron {
        true => queue.job(&()).cron(name, "@hourly", "UTC"),
        false => queue.job(&()).every(name, alkstore::HOUR),
    }
}

/// Moves the clock, and fires all that is due.
async fn fire_at<H: Harness>(h: &H, store: &Store<H::Engine>, time: i64) {
    set_clock(h, store, time).await;
    let worker = store.worker("w", ()).schedules();
    within(h, worker.drain_now()).await.unwrap();
}

/// Both kinds give the jobs of an outbox the options of its handle and of the builder, and their boundary.
// Guarantees: SB1
pub(super) async fn built_schedules_have_the_options_of_their_job<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    let outbox = store.outbox("o").unwrap();
    let plain = outbox
        .queue()
        .enqueue(&0, alkstore::EnqueueOpts::default())
        .await
        .unwrap();
    let plain = outbox.queue().get_job(plain).await.unwrap().unwrap();
    outbox.queue().cancel(plain.id).await.unwrap();
    let typed = outbox.typed::<i32>();
    let job = || typed.job(&7).priority(5).max_attempts(2).expires(MINUTE);
    for schedule in [
        job().every("s", 90 * MINUTE),
        job().cron("s", "@daily", "UTC"),
    ] {
        let schedule = schedule.await.unwrap();
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(schedule.next_at.unsigned_abs());
        assert_eq!(schedule.next_time(), time);
        fire_at(h, &store, schedule.next_at).await;
        let job = &fired(h, &typed, 1).await[0];
        assert_eq!(
            (job.priority, job.max_attempts, &*job.payload),
            (5, 2, &b"7"[..])
        );
        assert_eq!(job.visibility_timeout_s, plain.visibility_timeout_s);
        assert_eq!(job.expires_at, Some(job.created_at + 61));
        assert_eq!(job.boundary_time(), Some(time));
    }
}

/// Nothing is stored for an option that a schedule would lose.
// Guarantees: SB2
pub(super) async fn options_that_a_schedule_cannot_store_are_refused<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = queue(&store, "q").typed::<()>();
    let job = || queue.job(&());
    for is_cron in [true, false] {
        for (job, option) in [
            (job().delay(Duration::ZERO), "delay"),
            (job().run_at(SystemTime::UNIX_EPOCH), "run_at"),
            (job().header("a", "b"), "header"),
            (job().group("g"), "group"),
            (job().unique_for(MINUTE), "unique_for"),
            (job().expires(Duration::ZERO), "expires"),
            (job().max_attempts(0), "max_attempts"),
        ] {
            let result = match is_cron {
                true => job.cron("s", "@daily", "UTC").await,
                false => job.every("s", MINUTE).await,
            };
            let is_named = matches!(&result, Err(Error::InvalidArgument { argument, .. }) if *argument == option);
            assert!(is_named, "{option}: {result:?}");
        }
        if !store.engine().schedules_keep_rules() {
            let error = hourly(&queue, "s", is_cron).skip_while_live().await;
            assert!(
                error
                    .unwrap_err()
                    .to_string()
                    .contains("schedules_keep_rules")
            );
        }
    }
    let never = job().every("s", Duration::ZERO).await;
    assert!(matches!(never, Err(Error::InvalidArgument { .. })));
    assert_eq!(store.schedules("", 9).await.unwrap(), []);
}

/// The first boundary is not early, and outlasts a reset and a registration with the same interval.
// Guarantees: SB3
pub(super) async fn an_interval_never_starts_early<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY).await;
    let queue = queue(&store, "q").typed::<()>();
    for (interval, spec) in [(SECOND / 2, "@every 1s"), (MINUTE, "@every 1m")] {
        store.unschedule("s").await.unwrap();
        let before = store.now().await.unwrap();
        let schedule = queue.job(&()).every("s", interval).await.unwrap();
        assert!(schedule.next_time() >= before + interval);
        assert_eq!(schedule.spec, spec);
        store.engine().reset_boundaries().await.unwrap();
        assert_eq!(listed(&store, "s").await.next_at, schedule.next_at);
        h.advance(20);
        assert_eq!(queue.job(&()).every("s", interval).await.unwrap(), schedule);
    }
    h.advance(-DAY);
    store.engine().reset_boundaries().await.unwrap();
    assert!(listed(&store, "s").await.next_at < MONDAY);
    let longest = queue.job(&()).every("s", Duration::MAX).await.unwrap();
    store.engine().reset_boundaries().await.unwrap();
    assert_eq!(listed(&store, "s").await.next_at, longest.next_at);
}

/// A deploy changes the timing while nothing fires schedules.
// Guarantees: SB7
pub(super) async fn a_changed_timing_keeps_a_due_tick<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    let queue = queue(&store, "s").typed();
    for (was_cron, is_cron) in [(true, true), (true, false), (false, true), (false, false)] {
        let change = async || match is_cron {
            true => queue.job(&()).cron("s", "@yearly", "UTC").await.unwrap(),
            false => queue.job(&()).every("s", alkstore::DAY).await.unwrap(),
        };
        for (late, is_paused, is_kept) in
            [(30, false, true), (30, true, false), (-600, false, false)]
        {
            let tick = hourly(&queue, "s", was_cron).await.unwrap().next_at;
            if is_paused {
                store.pause_schedule("s").await.unwrap();
            }
            set_clock(h, &store, tick + late).await;
            assert!(change().await.next_at > tick + 2 * HOUR);
            store.resume_schedule("s").await.unwrap();
            fire_at(h, &store, tick + 40).await;
            let jobs = fired(h, &queue, usize::from(is_kept)).await;
            assert_eq!(boundaries(&jobs), Vec::from_iter(is_kept.then_some(tick)));
            assert!(listed(&store, "s").await.next_at > tick + 2 * HOUR);
            store.unschedule("s").await.unwrap();
        }
    }
}

/// The ticks up to the change are those of the old schedule, with its payload and catch-up rule.
// Guarantees: SB7
pub(super) async fn a_changed_timing_neither_loses_nor_invents_ticks<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY).await;
    let queue = queue(&store, "s").typed::<i64>();
    for (day, (old, new, rule, hours)) in (0..).zip([
        ("0 * * * *", "0 9 * * *", All, 9..=14),
        ("0 * * * *", "0 9 * * *", Latest, 14..=14),
        ("0 9 * * *", "30 9 * * *", All, 9..=9),
        ("0 9 * * *", "30 9 * * *", Latest, 9..=9),
        ("0 9 * * *", "*/5 * * * *", All, 9..=9),
    ]) {
        let midnight = MONDAY + day * DAY;
        for (time, version, spec) in [(8 * HOUR + 1800, 1, old), (14 * HOUR + 60, 2, new)] {
            set_clock(h, &store, midnight + time).await;
            let schedule = queue.job(&version).cron("s", spec, "UTC").catch_up(rule);
            schedule.await.unwrap();
        }
        let jobs = fire_now(h, &store, "s").await;
        let expected = Vec::from_iter(hours.map(|hour| midnight + hour * HOUR));
        assert_eq!(boundaries(&jobs), expected, "{old} to {new}");
        assert!(jobs.iter().all(|job| job.payload == b"1"));
        assert_eq!(listed(&store, "s").await.fired_at, expected.last().copied());
        store.unschedule("s").await.unwrap();
    }

    let opts = alkstore::ScheduleOpts::default();
    let plain = store.schedule("s", "@every 1h", "s", &1, opts).await;
    set_clock(h, &store, plain.unwrap().next_at + 2 * HOUR + 60).await;
    let schedule = queue.job(&2).every("s", MINUTE).catch_up(All);
    schedule.await.unwrap();
    assert_eq!(fire_now(h, &store, "s").await.len(), 3);
}

/// An interval schedule fires the latest of its missed boundaries unless it has another rule, and keeps its phase.
// Guarantees: SB4
pub(super) async fn missed_intervals_fire_by_the_rule_of_their_schedule<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    for (rule, counts) in [
        (None, [1, 1, 1]),
        (Some(All), [1, 3, 64]),
        (Some(Skip), [1, 0, 1]),
    ] {
        let name = rule.unwrap_or(Latest).name();
        let queue = queue(&store, name).typed();
        let schedule = rule
            .into_iter()
            .fold(hourly(&queue, name, false), ScheduleBuilder::catch_up);
        let first = schedule.await.unwrap().next_at;
        for ((hour, late), count) in [(0, 0), (3, 61), (90_000, 40)].into_iter().zip(counts) {
            let last = first + hour * HOUR;
            store.pause_schedule(name).await.unwrap();
            set_clock(h, &store, last + late).await;
            store.resume_schedule(name).await.unwrap();
            let expected: Vec<_> = (0..count).rev().map(|n| last - n * HOUR).collect();
            assert_eq!(
                boundaries(&fire_now(h, &store, name).await),
                expected,
                "{name}"
            );
            assert_eq!(listed(&store, name).await.next_at, last + HOUR);
        }
        store.unschedule(name).await.unwrap();
    }
}

/// A schedule of `Store::schedule` has no rules, whichever it replaces.
// Guarantees: SB4
pub(super) async fn a_replaced_schedule_loses_its_rules<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    let queue = queue(&store, "s").typed();
    for is_cron in [true, false] {
        hourly(&queue, "s", is_cron)
            .skip_while_live()
            .await
            .unwrap();
        let first = schedule(&store, "s", "@every 1h").await.next_at;
        set_clock(h, &store, first + 99 * HOUR).await;
        assert_eq!(fire_now(h, &store, "s").await.len(), 64);
    }
}

/// No boundary and no run adds a job while the last one is pending, processing or requeued.
// Guarantees: SB5
pub(super) async fn a_boundary_is_skipped_while_the_last_job_is_live<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    let opts = QueueOpts::default().lease(alkstore::DAY);
    let queue = store.queue("q", opts).unwrap().typed();
    let claims = async || Queue::claim_batch(&queue, "w", 9).await.unwrap();
    for is_cron in [true, false] {
        let register = || hourly(&queue, "s", is_cron).catch_up(All).skip_while_live();
        let first = register().await.unwrap().next_at;
        fire_at(h, &store, first + 2 * HOUR).await;
        fire_at(h, &store, first + 3 * HOUR).await;
        let mut live = claims().await;
        assert_eq!((live.len(), live[0].job().boundary()), (1, Some(first)));
        let id = live[0].job().id;

        register().await.unwrap();
        fire_at(h, &store, first + 4 * HOUR).await;
        assert_eq!(store.run_schedule("s").await.unwrap(), Some(id));
        assert!(claims().await.is_empty());

        live.remove(0).fail(None).await.unwrap();
        let id = queue.requeue(id).await.unwrap().unwrap();
        fire_at(h, &store, first + 5 * HOUR).await;
        assert_eq!(fired(h, &queue, 1).await[0].id, id);
        let info = listed(&store, "s").await;
        assert_eq!(
            (info.fired_at, info.next_at),
            (Some(first), first + 6 * HOUR)
        );

        store.run_schedule("s").await.unwrap();
        fire_at(h, &store, first + 6 * HOUR).await;
        assert_eq!(fired(h, &queue, 1).await[0].boundary(), None);
        fire_at(h, &store, first + 7 * HOUR).await;
        assert_eq!(boundaries(&fired(h, &queue, 1).await), [first + 7 * HOUR]);
    }
}

/// An expired job holds up no boundary, and neither does that of another schedule with nearly the same name.
// Guarantees: SB5
pub(super) async fn only_a_live_job_of_its_own_holds_up_a_schedule<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    let queue = queue(&store, "q").typed::<()>();
    for last in ["a", "b"] {
        let job = queue.job(&()).expires(MINUTE);
        let schedule = job.cron(&("é".repeat(127) + last), "@hourly", "UTC");
        schedule.catch_up(Skip).skip_while_live().await.unwrap();
    }
    fire_at(h, &store, MONDAY + HOUR).await;
    fire_at(h, &store, MONDAY + 2 * HOUR).await;
    assert_eq!(
        boundaries(&fired(h, &queue, 2).await),
        [MONDAY + 2 * HOUR; 2]
    );
}

/// A transaction that is ending the last job of a schedule, expired or not, holds up no other schedule.
// Guarantees: SB5
pub(super) async fn a_held_job_stops_only_its_own_schedule<H: Harness>(h: &H) {
    if !h.concurrent_writers() {
        return;
    }
    let store = open_at(h, MONDAY + 10).await;
    let [held, free] = ["held", "free"].map(|name| queue(&store, name).typed::<()>());
    let job = held.job(&()).expires(alkstore::HOUR);
    job.cron("held", "@hourly", "UTC")
        .skip_while_live()
        .await
        .unwrap();
    hourly(&free, "free", true).await.unwrap();
    set_clock(h, &store, MONDAY + HOUR / 2).await;
    let id = store.run_schedule("held").await.unwrap().unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    assert!(held.cancel_tx(&mut tx, id).await.unwrap());
    assert_eq!(
        within(h, store.run_schedule("held")).await.unwrap(),
        Some(id)
    );
    for time in [MONDAY + HOUR, MONDAY + 2 * HOUR] {
        fire_at(h, &store, time).await;
        assert_eq!(boundaries(&fired(h, &free, 1).await), [time]);
    }
    tx.commit().await.unwrap();
    fire_at(h, &store, MONDAY + 3 * HOUR).await;
    assert_eq!(boundaries(&fired(h, &held, 1).await), [MONDAY + 3 * HOUR]);
}
