//! Operations on schedules, and those of their leader.

use std::time::Duration;

use alkstore::engine::{
    Advance, Backend as _, DueSchedule, Enqueue, Queues as _, ScheduleSnapshot, Schedules as _,
    Scope, TopicSet, Transaction as _,
};
use alkstore::{Result, ScheduleOpts};
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

use super::engine::EngineUnderTest;
use super::observation::Observation;
use super::queue::QUEUES;
use super::values::{Payload, any_seconds, either, mostly_first, payload};
use crate::Harness;

const SCHEDULES: [&str; 2] = ["t0", "t1"];
static SPECS: [&str; 8] = [
    "@every 3s",
    "@every 3s",
    "@every 3s",
    "@every 10s",
    "@every 10s",
    "@every 1h",
    "@every 9223372036854775807s",
    "@every 0s",
];

/// The limit for missed boundaries that fire at once.
const MAX_FIRES: i64 = 3;

/// An operation on a schedule, which its first number selects.
#[derive(Debug, Clone)]
pub(super) enum ScheduleOperation {
    Schedule(usize, &'static str, usize, Payload, ScheduleOpts),
    Unschedule(usize),
    /// Fires the due schedules in one transaction, as the leader does, but possibly from a wrong
    /// boundary. The loop of the leader does not depend on the engine, so it is not compared.
    Fire {
        limit: i64,
        off_by: i64,
        commit: bool,
    },
}

pub(super) fn operation() -> impl Strategy<Value = ScheduleOperation> {
    use ScheduleOperation as Op;
    let limit = select(vec![16, 16, 16, 0]);
    let off_by = select(vec![0, 0, 0, -1]);
    let commit = prop_oneof![3 => Just(true), 1 => Just(false)];
    prop_oneof![
        2 => (mostly_first(), select(&SPECS[..]), either(), payload(), schedule_opts())
            .prop_map(|(name, spec, queue, payload, opts)| Op::Schedule(name, spec, queue, payload, opts)),
        1 => mostly_first().prop_map(Op::Unschedule),
        3 => (limit, off_by, commit)
            .prop_map(|(limit, off_by, commit)| Op::Fire { limit, off_by, commit }),
    ]
}

fn schedule_opts() -> impl Strategy<Value = ScheduleOpts> {
    let priority = select(vec![0, 3, i64::MIN]);
    let max_attempts = option::of(select(vec![1, 4, 0]));
    let values = (priority, max_attempts, option::of(any_seconds()));
    values.prop_map(|(priority, max_attempts, expires)| {
        let mut opts = ScheduleOpts::default().priority(priority);
        (opts.max_attempts, opts.expires) = (max_attempts, expires);
        opts
    })
}

impl<H: Harness> EngineUnderTest<'_, H> {
    pub(super) async fn schedule(
        &mut self,
        store: usize,
        operation: &ScheduleOperation,
    ) -> Result<Observation> {
        match operation {
            ScheduleOperation::Schedule(name, spec, queue, payload, opts) => {
                let (name, queue) = (SCHEDULES[*name], QUEUES[*queue]);
                let set = self.stores[store].schedule(name, spec, queue, payload, opts.clone());
                Ok(Observation::Schedule(set.await?))
            }
            ScheduleOperation::Unschedule(name) => {
                let there = self.stores[store].unschedule(SCHEDULES[*name]).await?;
                Ok(Observation::Flag(there))
            }
            ScheduleOperation::Fire {
                limit,
                off_by,
                commit,
            } => self.fire(store, *limit, *off_by, *commit).await,
        }
    }

    async fn fire(
        &mut self,
        store: usize,
        limit: i64,
        off_by: i64,
        commit: bool,
    ) -> Result<Observation> {
        let engine = self.stores[store].engine();
        let mut tx = engine.begin().await?;
        let snapshot = engine.read_schedules(Scope::InTx(tx.conn()), limit).await?;
        let snapshot = in_order(snapshot);
        let steps: Vec<_> = snapshot
            .due
            .iter()
            .map(|due| step(due, snapshot.now))
            .collect();
        let advance: Vec<_> = std::iter::zip(&snapshot.due, &steps)
            .map(|(due, (_, to))| Advance {
                name: &due.name,
                from: due.next_at.saturating_add(off_by),
                to: *to,
            })
            .collect();
        let moved = engine
            .advance_schedules(Scope::InTx(tx.conn()), &advance)
            .await?;
        let mut jobs = Vec::new();
        for ((due, (fires, _)), moved) in std::iter::zip(&snapshot.due, &steps).zip(&moved) {
            jobs.extend((0..*fires).filter(|_| *moved).map(|_| job(due)));
        }
        let ids = engine.enqueue_jobs(Scope::InTx(tx.conn()), &jobs).await?;
        let fired = if commit {
            tx.commit(TopicSet::default()).await?;
            self.known.enqueued(&ids)
        } else {
            tx.rollback().await?;
            Observation::Count(i64::try_from(ids.len()).unwrap_or(i64::MAX))
        };
        let moved = moved.into_iter().map(Observation::Flag).collect();
        Ok(Observation::All(vec![
            Observation::ScheduleSnapshot(snapshot),
            Observation::All(moved),
            fired,
        ]))
    }
}

/// Returns the number of jobs to fire, and the next boundary.
fn step(due: &DueSchedule, now: i64) -> (i64, i64) {
    let passed = now.saturating_sub(due.next_at) / due.interval_s + 1;
    let to = due.interval_s.saturating_mul(passed);
    (passed.min(MAX_FIRES), due.next_at.saturating_add(to))
}

fn job(due: &DueSchedule) -> Enqueue<'_> {
    let mut job = Enqueue::new(&due.queue, &due.payload, due.settings);
    job.priority = due.priority;
    job.expires = due.expires;
    job
}

/// Sorts schedules with the same boundary, whose order is not defined, and removes the parts of a
/// second, which differ between two engines.
pub(super) fn in_order(mut snapshot: ScheduleSnapshot) -> ScheduleSnapshot {
    snapshot.subsec = Duration::ZERO;
    let most_overdue_first = snapshot.due.is_sorted_by_key(|due| due.next_at);
    if most_overdue_first {
        snapshot
            .due
            .sort_by(|a, b| (a.next_at, &a.name).cmp(&(b.next_at, &b.name)));
    }
    snapshot
}
