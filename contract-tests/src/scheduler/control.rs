//! Pausing, resuming and running schedules of both kinds.

use alkstore::CatchUp::All;
use alkstore::Error;
use alkstore::engine::{Advance, Notify as _, Schedules as _, Scope, Topic};

use super::wall_clock::*;
use super::*;

const KINDS: [&str; 2] = ["cron", "interval"];

/// Registers an hourly schedule of each of the [`KINDS`], and returns their boundaries.
async fn register<E: Engine>(store: &Store<E>) -> [i64; 2] {
    [
        cron(store, "cron", "@hourly", All).await,
        schedule(store, "interval", "@every 1h").await.next_at,
    ]
}

/// A pause outlasts a registration. After it, missed boundaries fire and the phase stays.
// Guarantees: CR11
pub(super) async fn a_paused_schedule_fires_nothing_until_it_is_resumed<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    let firsts = register(&store).await;
    for name in KINDS.repeat(2) {
        assert!(store.pause_schedule(name).await.unwrap());
    }
    h.advance(2 * HOUR);
    assert_eq!(register(&store).await, firsts);
    for (name, first) in KINDS.into_iter().zip(firsts) {
        assert_eq!(fire_now(h, &store, name).await, []);
        assert!(listed(&store, name).await.is_paused);
        assert!(store.resume_schedule(name).await.unwrap());
        assert_eq!(fire_now(h, &store, name).await.len(), 2);
        let next = listed(&store, name).await.next_boundaries();
        assert_eq!(next, [2, 3, 4, 5, 6].map(|n| first + n * HOUR));
    }
}

/// A pause outlasts a change of the kind, and ends with the deletion of its schedule.
// Guarantees: CR11
pub(super) async fn a_replaced_schedule_stays_paused<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    register(&store).await;
    for name in KINDS {
        store.pause_schedule(name).await.unwrap();
    }
    let nexts = [
        schedule(&store, "cron", "@every 1d").await.next_at,
        cron(&store, "interval", "@daily", All).await,
    ];
    for ((name, next), interval_s) in KINDS.into_iter().zip(nexts).zip([DAY, 0]) {
        let info = listed(&store, name).await;
        assert_eq!(
            (info.is_paused, info.next_at, info.interval_s),
            (true, next, interval_s)
        );
        assert_eq!(info.next_boundaries()[1], next + DAY);
        assert!(store.unschedule(name).await.unwrap());
        schedule(&store, name, "@every 1d").await;
        assert!(!listed(&store, name).await.is_paused);
    }
}

/// The runners of other processes learn of a new cron schedule and of a resume at once.
// Guarantees: CR12
pub(super) async fn a_cron_schedule_and_a_resume_wake_the_runners<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    let other = h.open().await;
    let mut wakes = other.engine().listen(Topic::SCHEDULES).await.unwrap();
    cron(&store, "s", "@daily", All).await;
    assert!(within(h, wakes.recv()).await.is_some());
    store.pause_schedule("s").await.unwrap();
    while let Ok(Some(_)) = tokio::time::timeout(h.quiet_period(), wakes.recv()).await {}
    store.resume_schedule("s").await.unwrap();
    assert!(within(h, wakes.recv()).await.is_some());
}

/// Running a schedule enqueues one job without a boundary, also during a pause.
// Guarantees: CR13
pub(super) async fn running_a_schedule_now_changes_no_boundary<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    register(&store).await;
    for name in KINDS.repeat(2) {
        let (before, queue) = (listed(&store, name).await, queue(&store, name));
        let mut wakes = queue.listen().await.unwrap();
        let id = store.run_schedule(name).await.unwrap();
        assert!(within(h, wakes.recv()).await.is_some());
        let jobs = fire_now(h, &store, name).await;
        assert_eq!(
            (jobs.len(), Some(jobs[0].id), jobs[0].boundary()),
            (1, id, None)
        );
        assert_eq!(jobs[0].payload, before.payload);
        assert_eq!(listed(&store, name).await, before);
        store.pause_schedule(name).await.unwrap();
    }
    assert_eq!(store.run_schedule("none").await.unwrap(), None);
    assert!(!store.pause_schedule("none").await.unwrap());
    assert!(!store.resume_schedule("none").await.unwrap());
    assert!(matches!(
        store.run_schedule("").await,
        Err(Error::InvalidName { .. })
    ));
    assert!(matches!(
        store.pause_schedule("").await,
        Err(Error::InvalidName { .. })
    ));
}

/// A runner that knows only intervals neither fires nor changes cron and paused schedules.
// Guarantees: CR14
pub(super) async fn a_runner_of_intervals_leaves_other_schedules_alone<H: Harness>(h: &H) {
    let store = open_at(h, MONDAY + 10).await;
    let firsts = register(&store).await;
    store.pause_schedule("interval").await.unwrap();
    let (before, engine) = (store.schedules("", 9).await.unwrap(), store.engine());
    for step in [-DAY, 2 * DAY] {
        h.advance(step);
        engine.reset_boundaries().await.unwrap();
        let snapshot = engine.read_schedules(Scope::AutoCommit, 9).await.unwrap();
        assert_eq!((snapshot.next_at, snapshot.due), (None, Vec::new()));
    }
    for (name, from) in KINDS.into_iter().zip(firsts) {
        let steps = [Advance { name, from, to: 0 }];
        assert!(
            !engine
                .advance_schedules(Scope::AutoCommit, &steps)
                .await
                .unwrap()[0]
        );
    }
    assert_eq!(store.schedules("", 9).await.unwrap(), before);
}
