//! Firing schedules created with the job builder, applying `catch_up` and `skip_while_live`.

use super::fire::{MAX_CATCH_UP, insert, job_of};
use super::ticks::HEADER;
use crate::engine::{
    CatchUp, Engine, EnqueueOutcome, Enqueued, KeyedEnqueue, OnConflict, RunAt, ScheduleInfo,
    Scope, Topic, only,
};
use crate::error::Result;
use crate::headers::Headers;
use crate::name;
use crate::tx::Tx;

/// How late a tick can be and still fire under [`CatchUp::Skip`].
const MAX_LATE_S: i64 = 60;

/// A function `(schedule, now, max_ticks)` that advances the schedule past `now`. It returns the
/// first elapsed tick followed by up to `max_ticks` of the latest ones, oldest first.
pub(super) type AdvanceFn = fn(&mut ScheduleInfo, i64, usize) -> Vec<i64>;

/// Fires and stores due schedules that the transaction has locked.
pub(super) async fn fire<E: Engine>(
    tx: &mut Tx<E>,
    due: &mut [ScheduleInfo],
    now: i64,
    advance: AdvanceFn,
) -> Result<()> {
    let (engine, conn, wakes) = tx.parts();
    let mut fired = Vec::new();
    for schedule in due {
        let mut plain = Vec::new();
        for at in ticks_to_fire(schedule, now, advance) {
            let headers = Headers::from_iter([(HEADER, at.to_string())]).encode()?;
            if schedule.skips_while_live {
                let job = enqueue_unless_unfinished(
                    engine,
                    conn,
                    schedule,
                    RunAt::At(at),
                    headers.as_deref(),
                );
                let Enqueued { id, outcome, .. } = job.await?;
                if outcome != EnqueueOutcome::New {
                    tracing::info!(
                        schedule = schedule.name,
                        since = at,
                        job = id,
                        "skipped a schedule's ticks: its previous job has not finished"
                    );
                    break;
                }
            } else {
                plain.push((at, headers));
            }
            schedule.fired_at = Some(at);
            wakes.add(Topic::queue(&schedule.queue));
        }
        engine
            .put_schedule(Scope::InTx(&mut *conn), schedule, true)
            .await?;
        let schedule = &*schedule;
        fired.extend(
            plain
                .into_iter()
                .map(|(at, headers)| (schedule, at, headers)),
        );
    }
    let jobs: Vec<_> = fired
        .iter()
        .map(|(schedule, at, headers)| job_of(schedule, RunAt::At(*at), headers.as_deref()))
        .collect();
    insert(engine, conn, &jobs).await
}

/// Enqueues a job under the schedule's unique key, or returns the live job that holds the key.
///
/// A key that another transaction is changing counts as taken, because waiting for it would delay
/// other schedules.
pub(super) async fn enqueue_unless_unfinished<E: Engine>(
    engine: &E,
    conn: &mut E::Conn,
    schedule: &ScheduleInfo,
    run_at: RunAt,
    headers: Option<&str>,
) -> Result<Enqueued> {
    let key = name::schedule_key(&schedule.name);
    let jobs = [KeyedEnqueue {
        job: job_of(schedule, run_at, headers),
        key: &key,
        on_conflict: OnConflict::Keep,
        unique_for_s: 0,
        longest_s: None,
        gives_way: true,
    }];
    only(engine.enqueue_keyed(Scope::InTx(conn), &jobs).await?)
}

/// Advances a schedule past `now`, and returns the ticks to fire under its [`CatchUp`] rule.
fn ticks_to_fire(schedule: &mut ScheduleInfo, now: i64, advance: AdvanceFn) -> Vec<i64> {
    let (max_ticks, earliest) = match schedule.catch_up.unwrap_or_default() {
        CatchUp::Latest => (1, i64::MIN),
        CatchUp::All => (MAX_CATCH_UP.into(), i64::MIN),
        CatchUp::Skip => (MAX_CATCH_UP.into(), now.saturating_sub(MAX_LATE_S)),
    };
    let mut passed = advance(schedule, now, max_ticks);
    let too_late = passed.partition_point(|at| *at < earliest);
    let fired = passed.split_off(too_late.max(passed.len().saturating_sub(max_ticks)));
    if let Some(since) = passed.first() {
        tracing::warn!(
            schedule = schedule.name,
            since,
            "skipped a schedule's missed ticks"
        );
    }
    fired
}
