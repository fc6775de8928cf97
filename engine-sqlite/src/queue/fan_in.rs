//! Fan-ins, which run a follow-up job once all member jobs have finished.
//!
//! The follow-up is inserted immediately and parked. Triggers record each member's outcome, and
//! insert a *check* (a row in `__alkstore_fan_in_checks`) when the last member or the follow-up is
//! removed. [`follow`] then releases the follow-up or deletes the fan-in.
//!
//! That normally happens in the same transaction. Checks left by an import or an older release are
//! processed by the next claim. See `docs/decisions/fan-ins.md`.

use alkstore::engine::{EXPORT_PAGE_BYTES, NewFanIn, Settlement, TopicSet};
use alkstore::{EndedMember, FanIn, MemberEnd};
use const_format::formatcp;

use super::insert::insert;
use super::insert::keyed::DRAW_ID;
use super::lease::held;
use super::row::{HELD, WAITING};
use crate::database::Time;
use crate::error::SqlResult;
use crate::executor::{Executor, Row, tuple, values, within_bytes};
use crate::notify::wake_queue;

/// The `joins_at` that keeps a follow-up out of its group until all members have finished.
const NEVER: i64 = i64::MAX;

const PUT: &str = "INSERT OR REPLACE INTO __alkstore_fan_ins VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
const PASS_ON: &str = "UPDATE __alkstore_fan_ins SET job = ?2 WHERE id = ?1";
const CHECK: &str = "INSERT OR IGNORE INTO __alkstore_fan_in_checks VALUES (?1)";
const SET_FOLLOW_UP: &str = "UPDATE __alkstore_jobs SET fan_in = ?1 WHERE id = ?2";
pub(super) const LIVE_MEMBERS: &str = "SELECT id FROM __alkstore_jobs WHERE member_of = ?1";
const SET_MEMBERS: &str = "UPDATE __alkstore_jobs SET member_of = ?1 WHERE id > ?1";
pub(super) const PARK: &str = formatcp!(
    "UPDATE __alkstore_jobs SET claim_expires_at = '{WAITING}', joins_at = CASE WHEN group_key IS NOT NULL THEN {NEVER} END
    WHERE id = ?1"
);
/// Releases a follow-up. If it has a group, assigning `group_key` fires the trigger that parks it
/// there. A requeued or imported job that already has a `place` keeps its position.
const RELEASE: &str = formatcp!(
    "UPDATE __alkstore_jobs SET claim_expires_at = NULL, group_key = group_key,
        run_at = CASE WHEN place IS NULL THEN max(run_at, ?2) ELSE run_at END,
        place = CASE WHEN group_key IS NOT NULL THEN coalesce(place, id) END
    WHERE id = ?1 AND claim_expires_at = '{WAITING}' AND coalesce(joins_at, {NEVER}) = {NEVER}"
);

/// Matches fan-ins that are still needed by a workflow, a live or dead follow-up, or a live member.
const IS_KEPT: &str =
    "(fan_in.run_id IS NOT NULL OR EXISTS (SELECT 1 FROM __alkstore_jobs WHERE id = fan_in.job)
    OR EXISTS (SELECT 1 FROM __alkstore_dead_jobs WHERE id = fan_in.job)
    OR EXISTS (SELECT 1 FROM __alkstore_jobs INDEXED BY __alkstore_jobs_members WHERE member_of = fan_in.id))";

/// Whether [`follow`] has any work to do.
// Avoid `EXISTS`, which SQLite would turn into a join and then sort the single row.
pub(super) const HAS_CHECKS: &str = "(SELECT 1 FROM __alkstore_fan_in_checks) IS NOT NULL";
const CHECKED: &str = formatcp!(
    "SELECT checks.fan_in, CASE WHEN {IS_KEPT} THEN job END, queue, EXISTS (SELECT 1 FROM __alkstore_jobs WHERE member_of = checks.fan_in), run_id
    FROM __alkstore_fan_in_checks AS checks LEFT JOIN __alkstore_fan_ins AS fan_in ON id = checks.fan_in"
);
const DELETE: [&str; 2] = [
    "DELETE FROM __alkstore_ended_members WHERE fan_in = ?1",
    "DELETE FROM __alkstore_fan_ins WHERE id = ?1",
];

/// Builds a statement that records outcome `$how` for the members matching `$which`, before they
/// are deleted. `$values` supplies the output and payload columns.
macro_rules! store_ends {
    ($how:literal, $values:literal, $which:literal) => {
        formatcp!(
            "INSERT OR IGNORE INTO __alkstore_ended_members SELECT member_of, id, '{}', NULL, {} FROM __alkstore_jobs AS member
            WHERE {} AND EXISTS (SELECT 1 FROM __alkstore_fan_ins WHERE id = member.member_of)",
            $how, $values, formatcp!($which)
        )
    };
}
const STORE_OUTPUT: &str = store_ends!("done", "?5, NULL", "{HELD} AND id = ?4");
pub(super) const STORE_CANCEL: &str =
    store_ends!("cancelled", "NULL, payload", "queue = ?1 AND id = ?2");
pub(super) const STORE_CANCELS: &str = store_ends!("cancelled", "NULL, payload", "member_of = ?1");
const IMPORT_MEMBER: &str =
    "INSERT OR REPLACE INTO __alkstore_ended_members VALUES (?1, ?2, ?3, ?4, ?5, ?6)";

/// Builds a statement that selects fan-ins for [`counted`].
macro_rules! count {
    ($which:literal) => {
        formatcp!(
            "SELECT id, fan_in.job, queue, member_queue, members, count(*) FILTER (WHERE how = 'done'),
                count(*) FILTER (WHERE how = 'dead'), count(*) FILTER (WHERE how = 'expired'), count(*) FILTER (WHERE how = 'cancelled'), run_id
            FROM (SELECT * FROM __alkstore_fan_ins AS fan_in WHERE {IS_KEPT} AND {}) AS fan_in
            LEFT JOIN __alkstore_ended_members AS ended ON ended.fan_in = id GROUP BY id ORDER BY id",
            $which
        )
    };
}
pub(super) const FIND: &str = count!("(id = ?1 OR job = ?1)");
pub(super) const LIST: &str = count!("id > ?1 ORDER BY id LIMIT ?2");
const MEMBERS: &str = formatcp!(
    "SELECT fan_in, job, how, error, output, payload FROM __alkstore_ended_members
    WHERE fan_in = (SELECT id FROM __alkstore_fan_ins AS fan_in WHERE (id = ?1 OR job = ?1) AND {IS_KEPT}) AND job > ?2
    ORDER BY job LIMIT ?3"
);

/// Inserts a follow-up and its members, and returns their ids.
pub(super) async fn enqueue(
    x: &mut Executor<'_>,
    now: i64,
    new: &NewFanIn<'_>,
) -> SqlResult<Vec<i64>> {
    let mut ids = match new.run_id {
        None => insert(x, now, &[new.follow_up]).await?.into_vec(),
        Some(_) => {
            x.rows(formatcp!("{DRAW_ID} RETURNING id"), &[], |row| row.get(0))
                .await?
        }
    };
    let (job, id) = (ids[0], new.requeued.unwrap_or(ids[0]));
    x.execute(SET_FOLLOW_UP, &values![id, job]).await?;
    if new.requeued.is_some() {
        // No new check is needed, because deleting the dead follow-up inserted one.
        x.execute(PASS_ON, &values![id, job]).await?;
    } else {
        let members = i64::try_from(new.members.len()).unwrap_or(i64::MAX);
        x.execute(
            PUT,
            &values![
                id,
                job,
                members,
                new.follow_up.queue,
                new.member_queue,
                new.run_id
            ],
        )
        .await?;
        if members == 0 {
            return Ok(ids);
        }
        ids.extend(insert(x, now, new.members).await?);
        x.execute(SET_MEMBERS, &values![id]).await?;
    }
    x.execute(PARK, &values![job]).await.map(|_| ids)
}

/// Saves the outputs of fan-in members. Must run before the acks delete their rows.
pub(super) async fn store_outputs(
    x: &mut Executor<'_>,
    time: Time,
    acks: &[Settlement<'_>],
) -> SqlResult<()> {
    for ack in acks
        .iter()
        .filter(|ack| ack.has_effects && ack.output.is_some())
    {
        let [queue, claims, at, id] = held(&ack.claim, time);
        x.execute(STORE_OUTPUT, &[queue, claims, at, id, ack.output.into()])
            .await?;
    }
    Ok(())
}

/// Processes all checks. For each fan-in without live members, releases the follow-up or resumes
/// the workflow. If neither exists any more, deletes the fan-in.
pub(super) async fn follow(x: &mut Executor<'_>, now: i64, wakes: &mut TopicSet) -> SqlResult<()> {
    type Checked = (i64, Option<i64>, Option<String>, bool, Option<i64>);
    let checked: Vec<Checked> = x.rows(CHECKED, &[], tuple!(0, 1, 2, 3, 4)).await?;
    for (id, job, queue, has_members, run_id) in &checked {
        match job.zip(queue.as_deref()) {
            _ if *has_members => {}
            Some((job, queue)) => {
                let is_ready = match run_id {
                    Some(run_id) => super::run::wake(x, now, *run_id).await?,
                    None => x.update(RELEASE, &values![job, now]).await?,
                };
                if is_ready {
                    wake_queue(x, queue, wakes).await?;
                }
            }
            None => {
                for delete in DELETE {
                    x.execute(delete, &values![*id]).await?;
                }
            }
        }
    }
    if !checked.is_empty() {
        x.execute("DELETE FROM __alkstore_fan_in_checks", &[])
            .await?;
    }
    Ok(())
}

pub(super) fn counted(row: &Row<'_>) -> SqlResult<FanIn> {
    let mut fan_in = FanIn::default();
    (fan_in.id, fan_in.job, fan_in.members) = (row.get(0)?, row.get(1)?, row.get(4)?);
    (fan_in.queue, fan_in.member_queue) = (row.get(2)?, row.get(3)?);
    (fan_in.done, fan_in.dead) = (row.get(5)?, row.get(6)?);
    (fan_in.expired, fan_in.cancelled) = (row.get(7)?, row.get(8)?);
    fan_in.run_id = row.get(9)?;
    Ok(fan_in)
}

pub(super) async fn ended_members(
    x: &mut Executor<'_>,
    id: i64,
    after: i64,
    limit: i64,
) -> SqlResult<Vec<EndedMember>> {
    let read = |row: &Row<'_>| {
        let end = MemberEnd::named(row.text(2).unwrap_or_default());
        let mut member = EndedMember::new(row.get(0)?, row.get(1)?, end);
        (member.error, member.output, member.payload) = (row.get(3)?, row.get(4)?, row.get(5)?);
        Ok(member)
    };
    let read = within_bytes(EXPORT_PAGE_BYTES, read, EndedMember::page_bytes);
    x.rows_while(MEMBERS, &values![id, after, limit], read)
        .await
}

pub(crate) async fn import(x: &mut Executor<'_>, fan_in: &FanIn) -> SqlResult<()> {
    let row = values![
        fan_in.id,
        fan_in.job,
        fan_in.members,
        &*fan_in.queue,
        &*fan_in.member_queue,
        fan_in.run_id
    ];
    x.execute(PUT, &row).await?;
    x.execute(CHECK, &row[..1]).await.map(drop)
}

pub(crate) async fn import_member(x: &mut Executor<'_>, member: &EndedMember) -> SqlResult<()> {
    let (error, output) = (member.error.as_deref(), member.output.as_deref());
    let row = values![
        member.fan_in,
        member.id,
        member.end.name(),
        error,
        output,
        member.payload.as_deref()
    ];
    x.execute(IMPORT_MEMBER, &row).await.map(drop)
}
