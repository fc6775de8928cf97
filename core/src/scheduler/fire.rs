//! Firing due schedules: advancing them and enqueueing their jobs in one transaction.
//!
//! Schedules created with `Store::schedule` advance with a compare-and-set, and only enqueue jobs
//! if it succeeds. Those created with the job builder go through [`rules`].

use std::iter::successors;
use std::time::Duration;

use super::rules;
use crate::engine::{Advance, Engine, Enqueue, RunAt, ScheduleInfo, ScheduleOutlook, Scope, Topic};
use crate::error::Result;
use crate::store::Store;
use crate::tx::Tx;

/// Maximum number of missed ticks that a schedule catches up on.
pub(super) const MAX_CATCH_UP: u8 = 64;
/// Maximum number of schedules that fire in one transaction.
pub(super) const MAX_DUE: i64 = 16;

/// Limits the payload bytes per statement, since every missed tick adds a copy of the payload.
const MAX_BYTES: usize = 16 << 20;

/// How often to retry while every due schedule is locked. Nothing wakes us when a lock is released
/// by a rollback.
pub(super) const LOCKED_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Fires one batch of interval schedules and one of cron schedules, most overdue first.
///
/// Returns `false` if other transactions have locked or already fired every due schedule.
pub(super) async fn due<E: Engine>(store: &Store<E>, outlook: &ScheduleOutlook) -> Result<bool> {
    let mut found_any = false;
    if outlook.intervals.until_next() == Some(Duration::ZERO) {
        found_any |= intervals(store).await?;
    }
    #[cfg(feature = "cron")]
    if outlook.is_cron_due() {
        found_any |= super::cron::fire(store).await?;
    }
    Ok(found_any)
}

/// Returns the name of a due schedule, for reporting that [`due`] found all of them locked.
///
/// This is best effort: it gives up on an error, and doesn't read a very long list to its end.
pub(super) async fn name_of_due<E: Engine>(
    store: &Store<E>,
    outlook: &ScheduleOutlook,
) -> Option<String> {
    const PAGE: i64 = 100;
    const MAX_PAGES: usize = 20;
    let engine = store.engine_if_open().ok()?;
    let is_due =
        |schedule: &&ScheduleInfo| !schedule.is_paused && schedule.next_at <= outlook.intervals.now;
    let mut after = String::new();
    for _ in 0..MAX_PAGES {
        let mut page = engine.list_schedules(&after, PAGE).await.ok()?;
        if let Some(schedule) = page.iter().find(is_due) {
            return Some(schedule.name.clone());
        }
        after = page.pop()?.name;
    }
    None
}

async fn intervals<E: Engine>(store: &Store<E>) -> Result<bool> {
    let mut tx = store.begin_store_tx().await?;
    let (engine, conn, wakes) = tx.parts();
    let (now, due) = engine
        .lock_due_intervals(Scope::InTx(&mut *conn), MAX_DUE)
        .await?;
    let found_any = !due.is_empty();
    let (mut with_rules, plain): (Vec<_>, _) = due.into_iter().partition(ScheduleInfo::has_rules);
    let catch_ups = plain.iter().map(|due| (due, catch_up(due, now)));
    let catch_ups: Vec<_> = catch_ups.collect();
    let advances = catch_ups.iter().map(|(due, elapsed)| Advance {
        name: &due.name,
        from: due.next_at,
        to: elapsed.next_at,
    });
    let advances: Vec<_> = advances.collect();
    let moved = engine
        .advance_schedules(Scope::InTx(&mut *conn), &advances)
        .await?;
    let mut jobs = Vec::new();
    for ((due, elapsed), moved) in catch_ups.iter().zip(moved) {
        if !moved {
            continue;
        }
        wakes.add(Topic::queue(&due.queue));
        jobs.extend(plain_jobs(due, elapsed, now));
    }
    insert(engine, conn, &jobs).await?;
    rules::fire(&mut tx, &mut with_rules, now, advance).await?;
    tx.commit().await.map(|()| found_any)
}

/// Fires a due schedule of any kind, which the transaction has locked and is about to replace.
pub(super) async fn one<E: Engine>(tx: &mut Tx<E>, due: &mut ScheduleInfo, now: i64) -> Result<()> {
    let advance: rules::AdvanceFn = match due.zone {
        #[cfg(feature = "cron")]
        Some(_) => super::cron::advance,
        // This build can't compute the ticks after the stored one.
        #[cfg(not(feature = "cron"))]
        Some(_) => |due, _, _| vec![due.next_at],
        None if due.has_rules() => advance,
        None => {
            let (engine, conn, wakes) = tx.parts();
            wakes.add(Topic::queue(&due.queue));
            return insert(engine, conn, &plain_jobs(due, &catch_up(due, now), now)).await;
        }
    };
    rules::fire(tx, std::slice::from_mut(due), now, advance).await
}

/// Creates the jobs of a schedule from `Store::schedule`, and logs the ticks that it skips.
fn plain_jobs<'s>(due: &'s ScheduleInfo, elapsed: &Elapsed, now: i64) -> Vec<Enqueue<'s>> {
    if elapsed.skipped > 0 {
        tracing::warn!(
            schedule = due.name,
            skipped = elapsed.skipped,
            "skipped a schedule's missed ticks"
        );
    }
    // Use the tick rather than `now` as the ready time. If the clock is ahead and is later
    // corrected, the job would otherwise have to wait for that future time.
    let run_at = RunAt::At(due.next_at.min(now));
    Vec::from_iter((0..elapsed.fires).map(|_| job_of(due, run_at, None)))
}

/// The [`rules::AdvanceFn`] of an interval schedule.
fn advance(schedule: &mut ScheduleInfo, now: i64, max_ticks: usize) -> Vec<i64> {
    let first = schedule.next_at;
    let interval_s = schedule.interval_s.max(1);
    let last = now - now.saturating_sub(first) % interval_s;
    let latest = successors(Some(last), |at| at.checked_sub(interval_s));
    let mut passed: Vec<_> = latest
        .take(max_ticks)
        .take_while(|at| *at > first)
        .collect();
    passed.push(first);
    passed.reverse();
    schedule.next_at = last.saturating_add(interval_s);
    passed
}

/// Inserts jobs in statements of a bounded size.
pub(super) async fn insert<E: Engine>(
    engine: &E,
    conn: &mut E::Conn,
    jobs: &[Enqueue<'_>],
) -> Result<()> {
    let mut rest = jobs;
    while !rest.is_empty() {
        let (some, others) = rest.split_at(within_limit(rest));
        engine.enqueue_jobs(Scope::InTx(&mut *conn), some).await?;
        rest = others;
    }
    Ok(())
}

/// Creates a job with the payload and options of a schedule.
pub(super) fn job_of<'s>(
    schedule: &'s ScheduleInfo,
    run_at: RunAt,
    headers: Option<&'s str>,
) -> Enqueue<'s> {
    Enqueue {
        run_at,
        priority: schedule.priority,
        expires: schedule.expires,
        headers,
        ..Enqueue::new(&schedule.queue, &schedule.payload, schedule.settings)
    }
}

/// Returns how many leading jobs fit in [`MAX_BYTES`], but always at least one.
fn within_limit(jobs: &[Enqueue<'_>]) -> usize {
    let mut bytes = 0_usize;
    let within = jobs.iter().take_while(|job| {
        bytes = bytes.saturating_add(job.payload.len());
        bytes <= MAX_BYTES
    });
    within.count().max(1)
}

#[derive(Debug, PartialEq, Eq)]
struct Elapsed {
    fires: i64,
    skipped: i64,
    next_at: i64,
}

/// Computes how many elapsed ticks to fire and to skip, and when the next one is due.
fn catch_up(due: &ScheduleInfo, now: i64) -> Elapsed {
    let late = now.saturating_sub(due.next_at).max(0);
    let passed = (late / due.interval_s.max(1)).saturating_add(1);
    let fires = passed.min(MAX_CATCH_UP.into());
    let next_at = due
        .next_at
        .saturating_add(due.interval_s.saturating_mul(passed));
    Elapsed {
        fires,
        skipped: passed - fires,
        next_at,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::QueueOpts;
    use rstest::rstest;

    fn due(next_at: i64, interval_s: i64) -> ScheduleInfo {
        let settings = QueueOpts::default().settings();
        ScheduleInfo {
            interval_s,
            next_at,
            ..ScheduleInfo::new("s", settings.expect("the defaults are valid"))
        }
    }

    #[rstest]
    #[case(due(100, 10), 100, Elapsed { fires: 1, skipped: 0, next_at: 110 })]
    #[case(due(100, 10), 109, Elapsed { fires: 1, skipped: 0, next_at: 110 })]
    #[case(due(100, 10), 110, Elapsed { fires: 2, skipped: 0, next_at: 120 })]
    #[case(due(100, 10), 735, Elapsed { fires: 64, skipped: 0, next_at: 740 })]
    #[case(due(100, 10), 740, Elapsed { fires: 64, skipped: 1, next_at: 750 })]
    #[case(due(0, i64::MAX), 5, Elapsed { fires: 1, skipped: 0, next_at: i64::MAX })]
    #[case(due(i64::MIN, 1), i64::MAX, Elapsed { fires: 64, skipped: i64::MAX - 64, next_at: -1 })]
    fn boundaries_keep_their_phase(
        #[case] due: ScheduleInfo,
        #[case] now: i64,
        #[case] expected: Elapsed,
    ) {
        assert_eq!(catch_up(&due, now), expected);
    }
}
