//! Fan-ins, which run a follow-up job once all member jobs have finished.
//!
//! The follow-up is inserted immediately and parked. Triggers record each member's outcome, and
//! insert a *check* (a row in `__alkstore_fan_in_checks`) when the last member or the follow-up is
//! removed. [`process_checks`] then releases the follow-up or deletes the fan-in.
//!
//! That normally happens in the same transaction. Checks left by an import or by plain SQL are
//! processed by the next claim. See `docs/decisions/fan-ins.md`.

use alkstore::engine::{EXPORT_PAGE_BYTES, NewFanIn, Settlement, TopicSet};
use alkstore::{EndedMember, FanIn, MemberEnd};
use const_format::formatcp;

use super::insert::insert;
use super::insert::keyed::ALLOCATE_ID;
use super::lease::claim_values;
use super::row::{CLAIM_IS_VALID, WAITING};
use super::workflow::saga::{MAY_BE_SKIPPED, OWES_NOTHING};
use super::workflow::suspension;
use crate::database::Time;
use crate::error::SqlResult;
use crate::executor::{Executor, Row, values, within_bytes};
use crate::topics::wake_queue;

/// The `joins_at` that keeps a follow-up out of its group until all members have finished.
const NEVER: i64 = i64::MAX;

const PUT: &str = "INSERT OR REPLACE INTO __alkstore_fan_ins VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
const REPLACE_FOLLOW_UP: &str = "UPDATE __alkstore_fan_ins SET job = ?2 WHERE id = ?1";
const INSERT_CHECK: &str = "INSERT OR IGNORE INTO __alkstore_fan_in_checks VALUES (?1)";
pub(super) const SET_FOLLOW_UP: &str = "UPDATE __alkstore_jobs SET fan_in = ?1 WHERE id = ?2";
const LIVE_MEMBERS: &str = "SELECT id FROM __alkstore_jobs WHERE member_of = ?1";
pub(super) const DELETABLE_MEMBERS: &str = formatcp!("{LIVE_MEMBERS} AND {OWES_NOTHING}");
pub(crate) const FIRST_LIVE_MEMBERS: &str = formatcp!("{LIVE_MEMBERS} ORDER BY id LIMIT ?2");
/// Members are inserted right after the fan-in's id is allocated, and nobody else can write in
/// between, so every job with a higher id is a member.
const SET_MEMBERS: &str = "UPDATE __alkstore_jobs SET member_of = ?1 WHERE id > ?1";
pub(super) const PARK: &str = formatcp!(
    "UPDATE __alkstore_jobs SET claim_expires_at = '{WAITING}', joins_at = CASE WHEN group_key IS NOT NULL THEN {NEVER} END
    WHERE id = ?1"
);
/// The `output` of a member that is being cancelled. Only done members have a result, so the others use
/// this column for the end of their lease, until which their handler may be running.
pub(super) const LEASE_END: &str =
    "CASE WHEN typeof(claim_expires_at) = 'integer' THEN CAST(claim_expires_at AS BLOB) END";
/// Selects the second after the latest [`LEASE_END`] in the fan-in whose id follows.
pub(super) const AFTER_LEASES: &str = "SELECT CAST(max(CAST(output AS INTEGER)) + 1 AS INTEGER)
    FROM __alkstore_ended_members AS ended WHERE how <> 'done' AND ended.fan_in =";
/// Releases a follow-up. If it has a group, assigning `group_key` fires the trigger that parks it
/// there. A requeued or imported job that already has a `place` keeps its position. A compensation also
/// waits for the leases of deleted members.
const RELEASE: &str = formatcp!(
    "UPDATE __alkstore_jobs SET claim_expires_at = NULL, group_key = group_key,
        run_at = CASE WHEN place IS NULL THEN max(run_at, ?2, coalesce(
            CASE WHEN instr(headers, '\"alkstore-compensates\":') THEN ({AFTER_LEASES} __alkstore_jobs.fan_in) END, ?2
        )) ELSE run_at END,
        place = CASE WHEN group_key IS NOT NULL THEN coalesce(place, id) END
    WHERE id = ?1 AND claim_expires_at = '{WAITING}' AND coalesce(joins_at, {NEVER}) = {NEVER}"
);

/// Matches fan-ins that are still needed by a workflow, a live or dead follow-up, or a live member.
const IS_NEEDED: &str =
    "(fan_in.run_id IS NOT NULL OR EXISTS (SELECT 1 FROM __alkstore_jobs WHERE id = fan_in.job)
    OR EXISTS (SELECT 1 FROM __alkstore_dead_jobs WHERE id = fan_in.job)
    OR EXISTS (SELECT 1 FROM __alkstore_jobs INDEXED BY __alkstore_jobs_members WHERE member_of = fan_in.id))";

/// Whether [`process_checks`] has any work to do.
// Avoid `EXISTS`, which SQLite would turn into a join and then sort the single row.
pub(super) const HAS_CHECKS: &str = "(SELECT 1 FROM __alkstore_fan_in_checks) IS NOT NULL";
const SELECT_CHECKS: &str = formatcp!(
    "SELECT checks.fan_in, CASE WHEN {IS_NEEDED} THEN job END, queue, EXISTS (SELECT 1 FROM __alkstore_jobs WHERE member_of = checks.fan_in), run_id
    FROM __alkstore_fan_in_checks AS checks LEFT JOIN __alkstore_fan_ins AS fan_in ON id = checks.fan_in"
);
const DELETE: [&str; 2] = [
    "DELETE FROM __alkstore_ended_members WHERE fan_in = ?1",
    "DELETE FROM __alkstore_fan_ins WHERE id = ?1",
];

/// Builds a statement that records outcome `$how` for the members matching `$which`, before they
/// are deleted. `$values` supplies the output and payload columns.
macro_rules! store_outcomes {
    ($how:literal, $values:literal, $which:literal) => {
        formatcp!(
            "INSERT OR IGNORE INTO __alkstore_ended_members SELECT member_of, id, '{}', NULL, {} FROM __alkstore_jobs AS member
            WHERE {} AND EXISTS (SELECT 1 FROM __alkstore_fan_ins WHERE id = member.member_of)",
            $how, formatcp!($values), formatcp!($which)
        )
    };
}
pub(super) use store_outcomes;

const STORE_OUTPUT: &str = store_outcomes!("done", "?5, NULL", "{CLAIM_IS_VALID} AND id = ?4");
pub(super) const STORE_CANCEL: &str = store_outcomes!(
    "cancelled",
    "{LEASE_END}, payload",
    "queue = ?1 AND id = ?2 AND {OWES_NOTHING} AND {MAY_BE_SKIPPED}"
);
pub(super) const STORE_CANCELS: &str = store_outcomes!(
    "cancelled",
    "{LEASE_END}, payload",
    "member_of = ?1 AND {OWES_NOTHING}"
);
const IMPORT_MEMBER: &str =
    "INSERT OR REPLACE INTO __alkstore_ended_members VALUES (?1, ?2, ?3, ?4, ?5, ?6)";

/// Builds a statement that selects fan-ins for [`from_row`].
macro_rules! count {
    ($which:literal) => {
        formatcp!(
            "SELECT id, fan_in.job, queue, member_queue, members, count(*) FILTER (WHERE how = 'done'),
                count(*) FILTER (WHERE how = 'dead'), count(*) FILTER (WHERE how = 'expired'), count(*) FILTER (WHERE how = 'cancelled'), run_id
            FROM (SELECT * FROM __alkstore_fan_ins AS fan_in WHERE {IS_NEEDED} AND {}) AS fan_in
            LEFT JOIN __alkstore_ended_members AS ended ON ended.fan_in = id GROUP BY id ORDER BY id",
            $which
        )
    };
}
pub(super) const FIND: &str = count!("(id = ?1 OR job = ?1)");
pub(super) const LIST: &str = count!("id > ?1 ORDER BY id LIMIT ?2");
const MEMBERS: &str = formatcp!(
    "SELECT fan_in, job, how, error, CASE how WHEN 'done' THEN output END, payload FROM __alkstore_ended_members
    WHERE fan_in = (SELECT id FROM __alkstore_fan_ins AS fan_in WHERE (id = ?1 OR job = ?1) AND {IS_NEEDED}) AND job > ?2
    ORDER BY job LIMIT ?3"
);

/// Inserts a follow-up and its members, and returns their ids.
pub(super) async fn enqueue(
    conn: &mut Executor<'_>,
    now: i64,
    new: &NewFanIn<'_>,
) -> SqlResult<Vec<i64>> {
    let mut ids = match new.run_id {
        None => insert(conn, now, &[new.follow_up]).await?.into_vec(),
        Some(_) => {
            conn.rows(formatcp!("{ALLOCATE_ID} RETURNING id"), &[], |row| {
                row.get(0)
            })
            .await?
        }
    };
    let job = ids[0];
    let id = new.requeued.unwrap_or(ids[0]);
    conn.execute(SET_FOLLOW_UP, &values![id, job]).await?;
    if new.requeued.is_some() {
        // No new check is needed, because deleting the dead follow-up inserted one.
        conn.execute(REPLACE_FOLLOW_UP, &values![id, job]).await?;
    } else {
        let members = i64::try_from(new.members.len()).unwrap_or(i64::MAX);
        conn.execute(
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
        ids.extend(insert(conn, now, new.members).await?);
        conn.execute(SET_MEMBERS, &values![id]).await?;
    }
    conn.execute(PARK, &values![job]).await.map(|_| ids)
}

/// Saves the outputs of fan-in members. Must run before the acks delete their rows.
pub(super) async fn store_outputs(
    conn: &mut Executor<'_>,
    time: Time,
    acks: &[Settlement<'_>],
) -> SqlResult<()> {
    for ack in acks
        .iter()
        .filter(|ack| ack.has_effects && ack.output.is_some())
    {
        let [queue, claims, lease_time, id] = claim_values(&ack.claim, time);
        conn.execute(
            STORE_OUTPUT,
            &[queue, claims, lease_time, id, ack.output.into()],
        )
        .await?;
    }
    Ok(())
}

/// A fan-in that needs checking: one row of [`SELECT_CHECKS`].
struct Check {
    id: i64,
    /// The follow-up job, or `None` if nothing needs the fan-in any more.
    job: Option<i64>,
    queue: Option<String>,
    has_live_members: bool,
    run_id: Option<i64>,
}

impl Check {
    fn from_row(row: &Row<'_>) -> SqlResult<Self> {
        Ok(Self {
            id: row.get(0)?,
            job: row.get(1)?,
            queue: row.get(2)?,
            has_live_members: row.get(3)?,
            run_id: row.get(4)?,
        })
    }
}

/// Processes all checks. For each fan-in without live members, releases the follow-up or resumes
/// the workflow. If neither exists any more, deletes the fan-in.
pub(super) async fn process_checks(
    conn: &mut Executor<'_>,
    now: i64,
    wakes: &mut TopicSet,
) -> SqlResult<()> {
    let checks = conn.rows(SELECT_CHECKS, &[], Check::from_row).await?;
    for Check {
        id,
        job,
        queue,
        has_live_members,
        run_id,
    } in &checks
    {
        match job.zip(queue.as_deref()) {
            _ if *has_live_members => {}
            Some((job, queue)) => {
                let is_ready = match run_id {
                    Some(run_id) => suspension::wake(conn, now, *run_id).await?,
                    None => conn.update(RELEASE, &values![job, now]).await?,
                };
                if is_ready {
                    wake_queue(conn, queue, wakes).await?;
                }
            }
            None => {
                for delete in DELETE {
                    conn.execute(delete, &values![*id]).await?;
                }
            }
        }
    }
    if !checks.is_empty() {
        conn.execute("DELETE FROM __alkstore_fan_in_checks", &[])
            .await?;
    }
    Ok(())
}

pub(super) fn from_row(row: &Row<'_>) -> SqlResult<FanIn> {
    let mut fan_in = FanIn::default();
    fan_in.id = row.get(0)?;
    fan_in.job = row.get(1)?;
    fan_in.members = row.get(4)?;
    fan_in.queue = row.get(2)?;
    fan_in.member_queue = row.get(3)?;
    fan_in.done = row.get(5)?;
    fan_in.dead = row.get(6)?;
    fan_in.expired = row.get(7)?;
    fan_in.cancelled = row.get(8)?;
    fan_in.run_id = row.get(9)?;
    Ok(fan_in)
}

pub(super) async fn ended_members(
    conn: &mut Executor<'_>,
    id: i64,
    after: i64,
    limit: i64,
) -> SqlResult<Vec<EndedMember>> {
    let read = |row: &Row<'_>| {
        let end = MemberEnd::named(row.text(2).unwrap_or_default());
        let mut member = EndedMember::new(row.get(0)?, row.get(1)?, end);
        member.error = row.get(3)?;
        member.output = row.get(4)?;
        member.payload = row.get(5)?;
        Ok(member)
    };
    let read = within_bytes(EXPORT_PAGE_BYTES, read, EndedMember::page_bytes);
    conn.rows_while(MEMBERS, &values![id, after, limit], read)
        .await
}

pub(crate) async fn import(conn: &mut Executor<'_>, fan_in: &FanIn) -> SqlResult<()> {
    let row = values![
        fan_in.id,
        fan_in.job,
        fan_in.members,
        &*fan_in.queue,
        &*fan_in.member_queue,
        fan_in.run_id
    ];
    conn.execute(PUT, &row).await?;
    conn.execute(INSERT_CHECK, &row[..1]).await.map(drop)
}

pub(crate) async fn import_member(conn: &mut Executor<'_>, member: &EndedMember) -> SqlResult<()> {
    let error = member.error.as_deref();
    let output = member.output.as_deref();
    let row = values![
        member.fan_in,
        member.id,
        member.end.name(),
        error,
        output,
        member.payload.as_deref()
    ];
    conn.execute(IMPORT_MEMBER, &row).await.map(drop)
}
