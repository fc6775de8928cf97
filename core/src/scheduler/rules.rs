//! Firing the schedules of the builder: the choice among missed boundaries, and the skip while a job is live.

use super::boundaries::HEADER;
use super::fire::{MAX_CATCH_UP, insert, job_of};
use crate::engine::{
    CatchUp, Engine, EnqueueOutcome, Enqueued, KeyedEnqueue, OnConflict, RunAt, ScheduleInfo,
    Scope, Topic, only,
};
use crate::error::Result;
use crate::headers::Headers;
use crate::name;
use crate::tx::Tx;

/// Seconds for which a boundary still fires under [`CatchUp::Skip`].
const MAX_LATE_S: i64 = 60;

/// Moves a schedule past a time. Returns the first boundary that has passed and a number of the latest, ascending.
pub(super) type Step = fn(&mut ScheduleInfo, i64, usize) -> Vec<i64>;

/// Fires and stores due schedules that the transaction has locked.
pub(super) async fn fire<E: Engine>(
    tx: &mut Tx<E>,
    mut due: Vec<ScheduleInfo>,
    now: i64,
    step: Step,
) -> Result<()> {
    let (engine, conn, wakes) = tx.parts();
    let mut fired = Vec::new();
    for schedule in &mut due {
        let mut plain = Vec::new();
        for at in choose(schedule, now, step) {
            let headers = Headers::from_iter([(HEADER, at.to_string())]).encode()?;
            if schedule.skips_while_live {
                let job = unless_live(engine, conn, schedule, RunAt::At(at), headers.as_deref());
                let Enqueued { id, outcome, .. } = job.await?;
                if outcome != EnqueueOutcome::New {
                    tracing::info!(
                        schedule = schedule.name,
                        since = at,
                        job = id,
                        "boundaries skipped: the last job is live"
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

/// Enqueues a job with the key of its schedule, or returns the live job that has it. A key that a
/// transaction is changing counts as taken: other schedules would wait too.
pub(super) async fn unless_live<E: Engine>(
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

/// Moves a schedule past `now`, and returns the boundaries that its [`CatchUp`] fires.
fn choose(schedule: &mut ScheduleInfo, now: i64, step: Step) -> Vec<i64> {
    let (most, earliest) = match schedule.catch_up.unwrap_or_default() {
        CatchUp::Latest => (1, i64::MIN),
        CatchUp::All => (MAX_CATCH_UP.into(), i64::MIN),
        CatchUp::Skip => (MAX_CATCH_UP.into(), now.saturating_sub(MAX_LATE_S)),
    };
    let mut passed = step(schedule, now, most);
    let too_late = passed.partition_point(|at| *at < earliest);
    let fired = passed.split_off(too_late.max(passed.len().saturating_sub(most)));
    if let Some(since) = passed.first() {
        tracing::warn!(schedule = schedule.name, since, "old boundaries skipped");
    }
    fired
}
