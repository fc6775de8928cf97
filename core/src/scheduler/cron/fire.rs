//! Firing cron schedules: the choice among missed boundaries, and their jobs.

use super::{Calendar, plan};
use crate::engine::{CatchUp, Engine, RunAt, ScheduleInfo, Scope, Topic};
use crate::error::Result;
use crate::headers::Headers;
use crate::scheduler::boundaries::HEADER;
use crate::scheduler::fire::{MAX_CATCH_UP, MAX_DUE, insert, job_of};
use crate::scheduler::outlook::latest_plan;
use crate::store::Store;

/// Seconds for which a boundary still fires under [`CatchUp::Skip`].
const MAX_LATE_S: i64 = 60;

/// Fires the most overdue cron schedules. They stay locked until their jobs and next boundaries commit.
pub(in crate::scheduler) async fn fire<E: Engine>(store: &Store<E>) -> Result<()> {
    let mut tx = store.begin_tx().await?;
    let (engine, conn, wakes) = tx.parts();
    let now = engine.read_clock(Scope::InTx(&mut *conn)).await?;
    let mut due = engine
        .lock_cron_schedules(Scope::InTx(&mut *conn), now, latest_plan(now), MAX_DUE)
        .await?;
    let mut fired = Vec::new();
    for schedule in &mut due {
        let boundaries = advance(schedule, now);
        engine
            .put_schedule(Scope::InTx(&mut *conn), schedule, true)
            .await?;
        for at in boundaries {
            let headers = Headers::from_iter([(HEADER, at.to_string())]).encode()?;
            wakes.add(Topic::queue(&schedule.queue));
            fired.push((&*schedule, RunAt::At(at), headers));
        }
    }
    let jobs: Vec<_> = fired
        .iter()
        .map(|(schedule, at, headers)| job_of(schedule, *at, headers.as_deref()))
        .collect();
    insert(engine, conn, &jobs).await?;
    tx.commit().await
}

/// Moves a schedule past `now`, and returns the boundaries that fire.
fn advance(schedule: &mut ScheduleInfo, now: i64) -> Vec<i64> {
    let (most, earliest) = match schedule.catch_up.unwrap_or_default() {
        CatchUp::Latest => (1, i64::MIN),
        CatchUp::All => (MAX_CATCH_UP.into(), i64::MIN),
        CatchUp::Skip => (MAX_CATCH_UP.into(), now.saturating_sub(MAX_LATE_S)),
    };
    // The stored boundary counts even if this build's zone data would put it elsewhere.
    let mut passed = vec![schedule.next_at];
    match Calendar::of(schedule) {
        Ok(calendar) => {
            passed.extend(calendar.latest(schedule.next_at, now, most));
            plan(schedule, &calendar, now);
        }
        Err(error) => {
            tracing::error!(schedule = schedule.name, %error, "a cron schedule is paused: this build cannot compute its next boundary");
            schedule.is_paused = true;
        }
    }
    // A schedule that was paused above is still at the boundary that it has fired.
    passed.retain(|at| *at <= now && Some(*at) != schedule.fired_at);
    let too_late = passed.partition_point(|at| *at < earliest);
    let fired = passed.split_off(too_late.max(passed.len().saturating_sub(most)));
    if let Some(since) = passed.first() {
        tracing::warn!(schedule = schedule.name, since, "old boundaries skipped");
    }
    schedule.fired_at = fired.last().copied().or(schedule.fired_at);
    fired
}
