//! Jobs of cron schedules.

use std::sync::{Arc, Mutex};

use alkstore::CatchUp::{All, Latest, Skip};
use alkstore::engine::{Locks as _, Schedules as _, Scope};
use alkstore::worker::Done;
use alkstore::{Error, SCHEDULER_LOCK};

use super::wall_clock::*;
use super::*;
use crate::support::eventually;

/// A job has the options of the queue's handle and of its schedule, and wakes its queue.
// Guarantees: CR2
pub(super) async fn a_cron_job_has_the_options_of_its_queue<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    let seconds = Duration::from_secs;
    let opts = QueueOpts::default()
        .lease(seconds(70))
        .max_attempts(9)
        .backoff_base(seconds(11))
        .dead_letter_retention(seconds(80));
    let queue = store.queue("q", opts).unwrap().typed::<i32>();
    let job = queue.job(&5).priority(-7).expires(seconds(500));
    job.cron("s", "@hourly", "UTC").await.unwrap();
    assert_eq!(fire_now(h, &store, "q").await, []);
    let mut wakes = queue.listen().await.unwrap();
    h.advance(HOUR);
    let runner = Runner::start(&store);
    assert!(within(h, wakes.recv()).await.is_some());
    let job = &fired(h, &queue, 1).await[0];
    runner.stop(h).await;
    assert_eq!((job.visibility_timeout_s, job.max_attempts), (70, 9));
    assert_eq!(
        (job.backoff_base_s, job.dead_letter_retention_s),
        (11, Some(80))
    );
    assert_eq!(
        (job.priority, job.expires_at),
        (-7, Some(job.created_at + 501))
    );
    assert_eq!((job.run_at, &*job.payload), (MONDAY + HOUR, &b"5"[..]));
    assert_eq!(listed(&store, "s").await.fired_at, Some(MONDAY + HOUR));
}

/// A drain stops at each boundary, and the handler reads it in each attempt.
// Guarantees: CR6
pub(super) async fn a_handler_reads_its_boundary_in_each_attempt<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    let first = cron(&store, "s", "0 12 * * *", Skip).await;
    let seen = Arc::new(Mutex::new(Vec::new()));
    let worker = store.worker("w", Arc::clone(&seen)).schedules();
    let worker = worker.handle(
        queue(&store, "s").typed::<String>().slots(1),
        async |attempt, _| {
            attempt.state.lock().unwrap().extend(attempt.boundary());
            match attempt.attempts {
                1 => Err("once more".into()),
                _ => Ok(Done),
            }
        },
    );
    within(
        h,
        worker.drain_for(&h.clock(), Duration::from_secs(2 * 86_400)),
    )
    .await
    .unwrap();
    assert_eq!(
        *seen.lock().unwrap(),
        [first, first, first + DAY, first + DAY]
    );
}

/// Each day of a year has one job, also while the lead changes between two runners.
// Guarantees: CR5
pub(super) async fn two_runners_fire_each_cron_boundary_of_a_year_once<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    cron(&store, "s", "30 2 * * *", All).await;
    let runners = [h.open().await, h.open().await].map(|store| {
        let stop = StopToken::new();
        let token = stop.clone();
        // Each step of the clock lets the lease lapse.
        let task = tokio::spawn(async move {
            loop {
                match store.run_schedules(token.clone()).await {
                    Err(Error::LeadershipLost) => {}
                    ended => return ended,
                }
            }
        });
        Runner { stop, task }
    });
    let mut times: Vec<_> = (1..=6).map(|n| MONDAY + n * 61 * DAY).collect();
    times.extend((-2..=2).flat_map(|n| [SPRING + n * 1800, AUTUMN + n * 1800]));
    times.sort_unstable();
    for time in times {
        set_clock(h, &store, time).await;
        let has_fired = eventually(h, async || {
            (cron(&store, "s", "30 2 * * *", All).await > time).then_some(())
        });
        has_fired.await;
    }
    for runner in runners {
        runner.stop(h).await;
    }
    let expected = (0..366).map(|day| match day {
        90 => SPRING,
        91..=300 => MONDAY + day * DAY + 1800,
        _ => MONDAY + day * DAY + HOUR + 1800,
    });
    assert_eq!(
        boundaries(&fire_now(h, &store, "s").await),
        Vec::from_iter(expected)
    );
}

/// A boundary fires once even if two processes act as leaders while a third call registers the schedule.
// Guarantees: CR5
pub(super) async fn two_leaders_fire_a_cron_boundary_once<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    let other = h.open().await;
    set_clock(h, &store, AUTUMN - 4 * HOUR).await;
    let first = cron(&store, "s", "@hourly", All).await;
    for hour in 0..8 {
        h.advance(HOUR);
        let (here, there, _) = tokio::join!(
            fire_now(h, &store, "s"),
            fire_now(h, &other, "s"),
            cron(&other, "s", "@hourly", All)
        );
        assert_eq!(boundaries(&[here, there].concat()), [first + hour * HOUR]);
    }
}

/// A runner reads the clock, and then stalls for hours while another runner fires. When it resumes,
/// it must not conclude that the clock was set back and rewind the schedule.
// Guarantees: CR5
pub(super) async fn a_stalled_runner_repeats_no_cron_tick<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    let stalled = h.open().await;
    let first = cron(&store, "s", "@hourly", All).await;
    // Warm up the second store, so that its runner gets as far as the lock during the sleep below.
    h.advance(HOUR);
    assert_eq!(boundaries(&fire_now(h, &stalled, "s").await), [first]);
    h.advance(HOUR);

    let engine = store.engine();
    let mut tx = store.begin_tx().await.unwrap();
    let locked = engine.lock_schedule(Scope::InTx(tx.connection()), "s");
    let mut schedule = locked.await.unwrap().unwrap();
    let other_runner = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        h.advance(5 * HOUR);
        schedule.fired_at = Some(first + 6 * HOUR);
        schedule.planned_at = schedule.fired_at;
        schedule.next_at = first + 7 * HOUR;
        let stored = engine.put_schedule(Scope::InTx(tx.connection()), &schedule, true);
        stored.await.unwrap();
        tx.commit().await.unwrap();
    };
    let (jobs, ()) = tokio::join!(fire_now(h, &stalled, "s"), other_runner);
    assert_eq!(boundaries(&jobs), [0; 0]);
    assert_eq!(listed(&store, "s").await, schedule);
}

/// After a time without a runner, and after a pause, the rule of a schedule chooses the boundaries.
// Guarantees: CR7
pub(super) async fn missed_cron_boundaries_fire_by_the_rule_of_their_schedule<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    let rules = [Latest, All, Skip];
    for rule in rules {
        cron(&store, rule.name(), "@hourly", rule).await;
    }
    for (hour, late, is_paused, counts) in [
        (3, 61, false, [1, 3, 0]),
        (67, 40, true, [1, 64, 1]),
        (132, 1800, true, [1, 64, 0]),
        (90_000, 0, false, [1, 64, 1]),
    ] {
        for rule in rules.iter().filter(|_| is_paused) {
            store.pause_schedule(rule.name()).await.unwrap();
        }
        let last = MONDAY + hour * HOUR;
        set_clock(h, &store, last + late).await;
        for (name, count) in rules.map(|rule| rule.name()).into_iter().zip(counts) {
            store.resume_schedule(name).await.unwrap();
            let expected: Vec<_> = (0..count).rev().map(|n| last - n * HOUR).collect();
            assert_eq!(
                boundaries(&fire_now(h, &store, name).await),
                expected,
                "{name}"
            );
            assert_eq!(listed(&store, name).await.next_at, last + HOUR);
        }
    }
}

/// A boundary that other zone data has set fires as it is. An unknown zone then pauses the schedule.
// Guarantees: CR8
pub(super) async fn a_stored_cron_boundary_fires_as_stored<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    let engine = store.engine();
    for (zone, is_unknown) in [(BERLIN, false), ("Europe/Atlantis", true)] {
        let stored = cron(&store, "s", "@daily", All).await + 1800;
        let mut info = listed(&store, "s").await;
        (info.next_at, info.zone) = (stored, Some(zone.into()));
        assert!(
            !engine
                .put_schedule(Scope::AutoCommit, &info, false)
                .await
                .unwrap()
        );
        assert_ne!(listed(&store, "s").await, info);
        assert!(
            engine
                .put_schedule(Scope::AutoCommit, &info, true)
                .await
                .unwrap()
        );
        set_clock(h, &store, stored - 100).await;
        assert_eq!(fire_now(h, &store, "s").await, []);
        h.advance(100);
        assert_eq!(boundaries(&fire_now(h, &store, "s").await), [stored]);
        assert_eq!(listed(&store, "s").await.is_paused, is_unknown);
        store.resume_schedule("s").await.unwrap();
        assert_eq!(fire_now(h, &store, "s").await, []);
    }
}

/// A small step back of the clock repeats no boundary. After a great one, the schedule continues.
// Guarantees: CR9
pub(super) async fn a_cron_schedule_outlasts_a_clock_that_goes_back<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    for spec in ["@hourly", "0 0/1 * * ?"] {
        let first = cron(&store, "s", spec, All).await;
        for (hours, jobs) in [(2, 2), (-2, 0), (2, 0), (1, 1), (9000, 64), (-9000, 0)] {
            h.advance(hours * HOUR);
            assert_eq!(fire_now(h, &store, "s").await.len(), jobs, "{hours}");
        }
        h.advance(HOUR);
        assert_eq!(
            boundaries(&fire_now(h, &store, "s").await),
            [first + 3 * HOUR]
        );
    }
}

/// A leader that was built without the feature `cron` keeps the lead and leaves schedules overdue.
// Guarantees: CR16
pub(super) async fn a_standby_fires_cron_schedules_that_the_leader_leaves<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    let specs = [("plain", "@hourly"), ("extended", "0 0/1 * * ?")];
    for (name, spec) in specs {
        cron(&store, name, spec, Skip).await;
    }
    h.advance(HOUR);
    let engine = store.engine();
    let lead = engine.acquire_lock(SCHEDULER_LOCK, "other", 15).await;
    let lead = lead.unwrap().unwrap();
    let runner = Runner::start(&store);
    for (name, _) in specs {
        let jobs = fired(h, &queue(&store, name), 1).await;
        assert_eq!(boundaries(&jobs), [MONDAY + HOUR]);
    }
    runner.stop(h).await;
    assert!(engine.resume_lock(SCHEDULER_LOCK, lead, 15).await.unwrap());
}
