use alkstore::engine::{Schedules, Scope, Transfer};

use super::*;
use crate::support::{Clock, attempts, eventually};

/// `run_at` of a fired job is the boundary at which its schedule was due, not the later second in
/// which the runner noticed it.
// Guarantees: C8
pub(super) async fn a_fired_job_is_ready_from_its_boundary<H: Harness>(h: &H) {
    let store = h.open().await;
    let boundary = schedule(&store, "tick", "@every 1h").await.next_at;
    h.advance(2 * 3600 + 100);
    let runner = Runner::start(&store);
    for job in fired(h, &queue(&store, "tick"), 2).await {
        assert!(
            job.created_at >= boundary + 3700,
            "`created_at` must be the time of firing: {job:?}"
        );
        assert_eq!(job.run_at, boundary);
    }
    runner.stop(h).await;
}

/// Registering a schedule again resets a boundary that was set by a clock far ahead.
// Guarantees: C8
pub(super) async fn registering_again_resets_a_boundary_too_far_ahead<H: Harness>(h: &H) {
    const YEARS: i64 = 3 * 365 * 86_400;
    let store = h.open().await;
    let clock = Clock::new(h, &store);
    for () in attempts() {
        store.unschedule("tick").await.unwrap();
        h.advance(YEARS);
        schedule(&store, "tick", "@every 1h").await;
        h.advance(-YEARS);
        let now = clock.now().await;
        let again = schedule(&store, "tick", "@every 1h").await;
        if clock.shows(now).await {
            assert_eq!(again.next_at, now + 3600);
            return;
        }
    }
}

/// A running leader also resets such a boundary.
// Guarantees: C8
pub(super) async fn a_leader_resets_a_boundary_too_far_ahead<H: Harness>(h: &H) {
    let store = h.open().await;
    h.advance(8 * 3600);
    schedule(&store, "tick", "@every 1h").await;
    h.advance(-8 * 3600);
    // The longest interval is within one interval, too.
    schedule(&store, "end", "@every 9223372036854775807s").await;
    let tick = queue(&store, "tick");
    let runner = Runner::start(&store);
    // The schedule is due within an hour, and not after eight.
    let latest = crate::support::Clock::new(h, &store).now().await + 7200;
    crate::support::eventually(h, async || {
        let schedules = store.schedules("", 9).await.unwrap();
        schedules
            .iter()
            .any(|schedule| schedule.name == "tick" && schedule.next_at < latest)
            .then_some(())
    })
    .await;
    fired(h, &tick, 0).await;
    h.advance(3610);
    wake_runners(&store).await;
    fired(h, &tick, 1).await;
    runner.stop(h).await;
}

/// After a clock has jumped ahead and back while a leader runs, the fired jobs can be claimed and
/// the schedule continues.
// Guarantees: C8
pub(super) async fn a_schedule_continues_after_a_clock_jumps_ahead_and_back<H: Harness>(h: &H) {
    let store = h.open().await;
    let tick = queue(&store, "tick");
    let marker = queue(&store, "marker");
    schedule(&store, "tick", "@every 100s").await;
    schedule(&store, "marker", "@every 7h").await;
    let runner = Runner::start(&store);
    h.advance(8 * 3600);
    wake_runners(&store).await;
    // The job was fired in the future, and its queue is not checked further.
    within(h, next_job(&marker)).await;
    h.advance(-8 * 3600);
    wake_runners(&store).await;
    // The jobs are ready once their first boundary has passed.
    h.advance(101);
    wake_runners(&store).await;
    for _ in 0..64 {
        within(h, next_job(&tick)).await;
    }
    // From now on each interval fires one job.
    drain(h, &tick).await;
    for _ in 0..3 {
        h.advance(100);
        wake_runners(&store).await;
        fired(h, &tick, 1).await;
    }
    runner.stop(h).await;
}

/// Removes all jobs, until no more are fired.
async fn drain<H: Harness>(h: &H, queue: &Queue<H::Engine>) {
    while job_in_quiet_period(h, queue).await.is_some() {}
}

/// A reset changes only boundaries that are more than one interval ahead.
// Guarantees: C8
pub(super) async fn a_reset_keeps_boundaries_within_one_interval<H: Harness>(h: &H) {
    let store = h.open().await;
    let near = schedule(&store, "near", "@every 1h").await.next_at;
    let end = schedule(&store, "end", "@every 9223372036854775807s").await;
    h.advance(1800);
    store.engine().reset_boundaries().await.unwrap();
    assert_eq!(schedule(&store, "near", "@every 1h").await.next_at, near);
    h.advance(1801);
    store.engine().reset_boundaries().await.unwrap();
    let due = store
        .engine()
        .read_schedules(Scope::AutoCommit, 9)
        .await
        .unwrap()
        .due;
    let due: Vec<_> = due.iter().map(|due| (&*due.name, due.next_at)).collect();
    assert_eq!(due, [("near", near)], "an overdue boundary fires");
    let again = schedule(&store, "end", "@every 9223372036854775807s").await;
    assert_eq!(again, end);
    let ahead = 5 * 3600;
    h.advance(ahead);
    let boundary = schedule(&store, "far", "@every 1h").await.next_at;
    h.advance(-ahead);
    store.unschedule("near").await.unwrap();
    store.engine().reset_boundaries().await.unwrap();
    let snapshot = store
        .engine()
        .read_schedules(Scope::AutoCommit, 0)
        .await
        .unwrap();
    let now = snapshot.now;
    let reset = snapshot.next_at.expect("there are two");
    assert!(
        (now + 3590..=now + 3600).contains(&reset),
        "the reset tick must be one interval away: {snapshot:?}"
    );
    assert!(
        reset < boundary,
        "the reset must move the tick back: {snapshot:?}"
    );
    assert_eq!(job_in_quiet_period(h, &queue(&store, "far")).await, None);
}

/// The time of a snapshot is finer than a second, so that a leader can sleep until a boundary.
// Guarantees: C5
pub(super) async fn a_schedule_snapshot_has_parts_of_a_second<H: Harness>(h: &H) {
    let store = h.open().await;
    let instant = async || {
        let snapshot = store
            .engine()
            .read_schedules(Scope::AutoCommit, 0)
            .await
            .unwrap();
        assert!(
            snapshot.subsec < Duration::from_secs(1),
            "`subsec` must be under a second: {snapshot:?}"
        );
        let seconds = u64::try_from(snapshot.now).expect("it is after 1970");
        Duration::from_secs(seconds) + snapshot.subsec
    };
    let pause = Duration::from_millis(25);
    // The host's clock may be adjusted, but hardly in most of these attempts.
    let mut right = 0;
    for _ in 0..3 {
        let (asked, before) = (tokio::time::Instant::now(), instant().await);
        tokio::time::sleep(pause).await;
        let (after, longest) = (instant().await, asked.elapsed());
        let elapsed = after.saturating_sub(before);
        let tolerance = Duration::from_millis(2);
        right += i32::from(elapsed + tolerance >= pause && elapsed <= longest + tolerance);
    }
    assert!(right >= 2, "{right} of 3");
}

/// The lease of a leader that died while the clock was ahead lapses one lease after a standby sees it.
// Guarantees: T7
pub(super) async fn a_standby_takes_over_a_lease_that_a_clock_ahead_has_set<H: Harness>(h: &H) {
    let store = h.open().await;
    // An imported lock has no stored lease, so the engine cannot correct it.
    let mut lease = alkstore::LockInfo::default();
    (lease.name, lease.owner) = ("__alkstore_scheduler".into(), "dead".into());
    let boundary = schedule(&store, "tick", "@every 10s").await.next_at;
    (lease.token, lease.expires_at) = (7, boundary + 8 * 3600);
    let records = [alkstore::Record::Lock(lease)];
    store
        .engine()
        .import(Scope::AutoCommit, &records)
        .await
        .unwrap();
    let runner = Runner::start(&store);
    let shortened = eventually(h, async || {
        super::wake_runners(&store).await;
        let lease = store.locks("", 1).await.unwrap().pop();
        lease.filter(|lease| lease.expires_at < boundary + 3600)
    })
    .await;
    assert_eq!(
        shortened.owner, "dead",
        "a leader that is alive could renew"
    );
    h.advance(16);
    super::wake_runners(&store).await;
    within(h, next_job(&queue(&store, "tick"))).await;
    runner.stop(h).await;
}
