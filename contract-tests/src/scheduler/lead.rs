use alkstore::Error;
use alkstore::engine::{Advance, Locks, Schedules, Scope};
use futures::future::join_all;

use super::*;
use crate::support::{never, race_with_commit};

/// Many runners in several processes fire each boundary once.
// Guarantees: C6
pub(super) async fn several_runners_fire_each_boundary_once<H: Harness>(h: &H) {
    let stores = [h.open().await, h.open().await];
    let first = schedule(&stores[0], "tick", "@every 8s").await.next_at;
    h.advance(20 * 8 + 4);
    let tick = queue(&stores[0], "tick");
    let runners: Vec<_> = stores
        .iter()
        .flat_map(|store| [store; 3])
        .map(Runner::start)
        .collect();
    // Real time passes too, so a slow machine sees more ticks. Count them by the engine's clock.
    let mut taken = 0;
    let mut take_jobs_until = async |time: i64| {
        while first + taken * 8 <= time {
            within(h, next_job(&tick)).await;
            taken += 1;
        }
    };
    let engine = stores[0].engine();
    let read = async || engine.read_schedules(Scope::AutoCommit, 0).await.unwrap();
    take_jobs_until(read().await.now).await;
    for _ in 0..3 {
        // Let the leader renew its lease, and then advance by less than a lease, so it stays leader.
        tokio::time::sleep(h.quiet_period()).await;
        h.advance(8);
        wake_runners(&stores[1]).await;
        take_jobs_until(read().await.now).await;
    }
    runners.iter().for_each(|runner| runner.stop.cancel());
    // The runners lead one after another while they end.
    for ended in join_all(runners.into_iter().map(|runner| runner.end(h))).await {
        ended.expect("a stopped runner ends well");
    }
    let end = read().await;
    take_jobs_until(end.now.min(end.next_at.unwrap() - 1)).await;
    fired(h, &tick, 0).await;
}

/// A standby waits while another runner leads. It can be stopped, which does not affect the
/// leader.
// Guarantees: C6
pub(super) async fn a_runner_stands_by_while_another_leads<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let leader = lead(h, &store, "first").await;
    let mut stand_by = Runner::start(&other);
    wake_runners(&store).await;
    never(h, &mut stand_by.task).await;
    stand_by.stop(h).await;
    h.advance(3600);
    wake_runners(&other).await;
    fired(h, &queue(&store, "first"), 1).await;
    leader.stop(h).await;
}

/// A stopped leader has released the lead, and the next runner leads at once.
// Guarantees: C6
pub(super) async fn a_stopped_leader_releases_the_lead_at_once<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let leader = lead(h, &store, "first").await;
    schedule(&store, "second", "@every 5s").await;
    leader.stop(h).await;
    // The step is shorter than any lease, so that the lease does not lapse.
    h.advance(5);
    let next = Runner::start(&other);
    within(h, next_job(&queue(&store, "second"))).await;
    next.stop(h).await;
}

/// A standby leads as soon as the leader has stopped.
// Guarantees: C6
pub(super) async fn a_standby_takes_over_from_a_stopped_leader<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let leader = lead(h, &store, "first").await;
    let stand_by = Runner::start(&other);
    schedule(&store, "second", "@every 5s").await;
    leader.stop(h).await;
    h.advance(5);
    wake_runners(&store).await;
    within(h, next_job(&queue(&store, "second"))).await;
    stand_by.stop(h).await;
}

/// A dead leader releases nothing. A standby takes over when its lease lapses.
// Guarantees: C6
pub(super) async fn a_standby_takes_over_when_the_lease_of_a_dead_leader_lapses<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let leader = lead(h, &store, "first").await;
    let stand_by = Runner::start(&other);
    leader.kill().await;
    h.advance(3600);
    wake_runners(&other).await;
    fired(h, &queue(&other, "first"), 1).await;
    stand_by.stop(h).await;
}

/// A leader that was replaced after its lease lapsed ends with `LeadershipLost`. Missed boundaries
/// fire once.
// Guarantees: C6
pub(super) async fn a_replaced_leader_ends_with_leadership_lost<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let paused = lead(h, &store, "first").await;
    // Like a suspended process, the idle leader does not notice the time that passes.
    h.advance(3600);
    let next = Runner::start(&other);
    fired(h, &queue(&other, "first"), 1).await;
    wake_runners(&other).await;
    let lost = paused.end(h).await;
    assert!(
        matches!(lost, Err(Error::LeadershipLost)),
        "expected `LeadershipLost`, got {lost:?}"
    );
    assert_eq!(job_in_quiet_period(h, &queue(&other, "first")).await, None);
    h.advance(3600);
    wake_runners(&other).await;
    fired(h, &queue(&other, "first"), 1).await;
    next.stop(h).await;
}

/// A leader that was replaced ends with `LeadershipLost` even if the other leader has stopped
/// meanwhile.
// Guarantees: C6
pub(super) async fn a_leader_replaced_for_a_while_ends_with_leadership_lost<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let paused = lead(h, &store, "first").await;
    h.advance(3600);
    let next = Runner::start(&other);
    fired(h, &queue(&other, "first"), 1).await;
    next.stop(h).await;
    h.advance(3600);
    wake_runners(&other).await;
    let lost = paused.end(h).await;
    assert!(
        matches!(lost, Err(Error::LeadershipLost)),
        "expected `LeadershipLost`, got {lost:?}"
    );
    assert_eq!(job_in_quiet_period(h, &queue(&other, "first")).await, None);
    let next = Runner::start(&other);
    fired(h, &queue(&other, "first"), 1).await;
    next.stop(h).await;
}

/// An engine resumes a lapsed lock, unless it was released or acquired since. A leader renews its
/// lease by this.
// Guarantees: C6
pub(super) async fn a_lapsed_lock_can_be_resumed_unless_it_was_acquired_since<H: Harness>(h: &H) {
    let store = h.open().await;
    let engine = store.engine();
    let token = engine.acquire_lock("it", "me", 5).await.unwrap().unwrap();
    assert!(engine.resume_lock("it", token, 5).await.unwrap());
    h.advance(60);
    assert!(engine.resume_lock("it", token, 5).await.unwrap());
    assert_eq!(engine.acquire_lock("it", "you", 5).await.unwrap(), None);
    assert!(engine.renew_lock("it", token, 5).await.unwrap());
    assert!(!engine.resume_lock("other", token, 5).await.unwrap());
    h.advance(60);
    let newer = engine.acquire_lock("it", "you", 5).await.unwrap().unwrap();
    assert!(!engine.resume_lock("it", token, 5).await.unwrap());
    h.advance(60);
    assert!(!engine.resume_lock("it", token, 5).await.unwrap());
    assert!(engine.resume_lock("it", newer, 5).await.unwrap());
    assert!(engine.release_lock("it", newer).await.unwrap());
    assert!(!engine.resume_lock("it", newer, 5).await.unwrap());
    assert!(!engine.resume_lock("it", token, 5).await.unwrap());
}

/// An engine advances a schedule only from its current boundary, so that two leaders cannot fire
/// the same one.
// Guarantees: C3
pub(super) async fn a_schedule_advances_from_its_current_boundary_only<H: Harness>(h: &H) {
    let store = h.open().await;
    let from = schedule(&store, "tick", "@every 1h").await.next_at;
    let other = schedule(&store, "tock", "@every 1h").await.next_at;
    h.advance(3600);
    let step = |name, from, to| Advance { name, from, to };
    let steps = [
        step("tick", from, from + 3600),
        step("tick", from, from + 7200),
        step("gone", from, from + 3600),
        step("tock", other - 1, other + 3600),
    ];
    let moved = store
        .engine()
        .advance_schedules(Scope::AutoCommit, &steps)
        .await
        .unwrap();
    assert_eq!(moved[..], [true, false, false, false]);
    let again = store
        .engine()
        .advance_schedules(Scope::AutoCommit, &steps[..1])
        .await
        .unwrap();
    assert_eq!(again[..], [false]);
    assert_eq!(
        schedule(&store, "tick", "@every 1h").await.next_at,
        from + 3600
    );
    assert_eq!(schedule(&store, "tock", "@every 1h").await.next_at, other);
    assert!(!store.unschedule("gone").await.unwrap());
    let moved = store
        .engine()
        .advance_schedules(Scope::AutoCommit, &[])
        .await;
    assert!(moved.unwrap().is_empty());
}

/// A snapshot has the due schedules up to its limit, the most overdue first, and the earliest
/// boundary of all.
// Guarantees: C3
pub(super) async fn a_schedule_snapshot_starts_with_the_most_overdue<H: Harness>(h: &H) {
    let store = h.open().await;
    let snapshot = async |limit| {
        store
            .engine()
            .read_schedules(Scope::AutoCommit, limit)
            .await
            .unwrap()
    };
    assert_eq!(snapshot(10).await.next_at, None);
    for (name, spec) in [("c", "@every 3h"), ("a", "@every 1h"), ("d", "@every 5h")] {
        schedule(&store, name, spec).await;
    }
    let first = schedule(&store, "b", "@every 2m").await.next_at;
    let idle = snapshot(10).await;
    assert_eq!((idle.next_at, idle.due.len()), (Some(first), 0));
    assert!(
        (first - 120..first).contains(&idle.now),
        "{} is now",
        idle.now
    );
    h.advance(4 * 3600);
    for (limit, expected) in [
        (0, &[][..]),
        (1, &["b"]),
        (2, &["b", "a"]),
        (9, &["b", "a", "c"]),
    ] {
        let seen = snapshot(limit).await;
        let names: Vec<_> = seen.due.iter().map(|due| &*due.name).collect();
        assert_eq!(
            (names, seen.next_at),
            (expected.to_vec(), Some(first)),
            "limit {limit}"
        );
    }
}

/// Starts a runner and waits until it leads and has fired an hourly schedule once.
async fn lead<H: Harness>(h: &H, store: &Store<H::Engine>, name: &str) -> Runner {
    schedule(store, name, "@every 1h").await;
    h.advance(3600);
    let runner = Runner::start(store);
    fired(h, &queue(store, name), 1).await;
    runner
}

/// While one leader's transaction is advancing a schedule, another leader can't advance it from the
/// same tick.
// Guarantees: C3
pub(super) async fn overlapping_leaders_cannot_advance_the_same_tick<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let from = schedule(&other, "tick", "@every 1h").await.next_at;
    h.advance(3600);
    let step = [Advance {
        name: "tick",
        from,
        to: from + 3600,
    }];
    let mut tx = store.begin_tx().await.unwrap();
    let first = store
        .engine()
        .advance_schedules(Scope::InTx(tx.connection()), &step);
    assert!(first.await.unwrap()[0]);
    let second = other.engine().advance_schedules(Scope::AutoCommit, &step);
    let advanced = race_with_commit(h, tx, second).await.unwrap()[0];
    assert!(!advanced, "two leaders advanced the same tick");
}
