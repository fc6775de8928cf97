//! Support for cases at known dates.

use alkstore::engine::{Schedules as _, Scope};
use alkstore::{CatchUp, ScheduleInfo};

use super::*;

pub(super) const HOUR: i64 = 3600;
pub(super) const DAY: i64 = 24 * HOUR;
/// 1 January 2024, 00:00 UTC. The rules of zones for the past do not change.
pub(super) const MONDAY: i64 = 1_704_067_200;
/// Berlin's clocks go from 02:00 to 03:00 in that year.
pub(super) const SPRING: i64 = MONDAY + 90 * DAY + HOUR;
/// Berlin's clocks go from 03:00 to 02:00 in that year.
pub(super) const AUTUMN: i64 = MONDAY + 300 * DAY + HOUR;
pub(super) const BERLIN: &str = "Europe/Berlin";

pub(super) async fn open_at<H: Harness>(h: &H, time: i64) -> Store<H::Engine> {
    let store = h.open().await;
    set_clock(h, &store, time).await;
    store
}

pub(super) async fn set_clock<H: Harness>(h: &H, store: &Store<H::Engine>, time: i64) {
    let snapshot = store
        .engine()
        .read_schedules(Scope::AutoCommit, 0)
        .await
        .unwrap();
    h.advance(time - snapshot.now);
}

/// Registers a cron schedule in Berlin, and returns its boundary. Its queue and payload are its name.
pub(super) async fn cron<E: Engine>(
    store: &Store<E>,
    name: &str,
    spec: &str,
    rule: CatchUp,
) -> i64 {
    let (queue, payload) = (queue(store, name).typed(), name.to_owned());
    let registered = queue.job(&payload).cron(name, spec, BERLIN).catch_up(rule);
    registered.await.unwrap().next_at
}

pub(super) async fn listed<E: Engine>(store: &Store<E>, name: &str) -> ScheduleInfo {
    let mut all = store.schedules("", 1000).await.unwrap().into_iter();
    all.find(|one| one.name == name).expect("it is listed")
}

/// Fires all that is due without an election, and removes and returns the jobs of a queue.
pub(super) async fn fire_now<H: Harness>(h: &H, store: &Store<H::Engine>, name: &str) -> Vec<Job> {
    within(h, store.worker("w", ()).schedules().drain_now())
        .await
        .unwrap();
    let queue = queue(store, name);
    let claims = queue.claim_batch("w", 1000).await.unwrap();
    queue.ack_batch(&claims).await.unwrap();
    claims.iter().map(|claim| claim.job().clone()).collect()
}

pub(super) fn boundaries(jobs: &[Job]) -> Vec<i64> {
    jobs.iter()
        .map(|job| job.boundary().expect("cron has fired it"))
        .collect()
}
