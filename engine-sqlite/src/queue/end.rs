//! Finishing live jobs: acks, failures, expiry and cancellation.
//!
//! A finished job can affect its unique key, group and fan-in. SQL producers and plain SQL
//! also remove jobs, so triggers record these effects. But triggers can't read the engine's clock
//! or wake receivers, so the work has three stages:
//!
//! 1. [`finish`] or [`ack`] deletes the job, or copies it to the dead or done table, where a
//!    trigger deletes the live row. For a dead job, triggers also copy its progress and enqueue any
//!    notice. A graceful cancellation may copy the job to the cancelled table before deleting it.
//! 2. Delete triggers on the live table record the job's unique key, insert a check for its group
//!    and update its fan-in.
//! 3. [`apply_effects`] processes each recorded key: it enqueues the rerun, reserves the key for
//!    `unique_for_s`, or frees it. It also releases the follow-ups of completed fan-ins.
//!
//! See `docs/decisions/fan-ins.md` and `docs/decisions/deaths.md`.

pub(super) mod dead_keys;
pub(super) mod effects;
pub(super) mod empty_groups;
pub(super) mod grouped;
pub(super) mod purge;

use std::iter::zip;
use std::sync::LazyLock;

use alkstore::engine::{
    EXPIRED, MAX_ATTEMPTS_EXCEEDED, MAX_LAPSED_PER_CLAIM, Results, Settlement, Topic, TopicSet,
    log_deaths, notices_queue, outlined,
};
use const_format::formatcp;

use super::errors::{self, LEASE_EXPIRED, with_error};
use super::fan_in::{self, LEASE_END, STORE_CANCEL, STORE_CANCELS, store_outcomes};
use super::lease::{claim_values, statements};
use super::row::{CLAIM_IS_VALID, LEASE_EXPIRED_AT, NOT_LEASED, SHARED_COLUMNS};
use super::workflow::JOB;
use super::workflow::saga::{MAY_BE_SKIPPED, OWES_NOTHING};
use crate::budget::Budget;
use crate::database::Time;
use crate::error::SqlResult;
use crate::executor::{CHUNKS, Executor, Value, chunk, chunked, tuple, values};
use crate::write::Statements;
use effects::apply_effects;
use purge::{Chunk, Overdue, PURGE_CANCELLED, PURGE_DONE};

const CANCEL: &str = formatcp!(
    "DELETE FROM __alkstore_jobs WHERE queue = ?1 AND id = ?2 AND {OWES_NOTHING} AND {MAY_BE_SKIPPED}"
);
const CANCEL_MEMBERS: &str =
    formatcp!("DELETE FROM __alkstore_jobs WHERE member_of = ?1 AND {OWES_NOTHING}");
const IS_LISTED: &str = "id IN (SELECT value FROM json_each(?1))";
pub(super) const STORE_LISTED_CANCELS: &str =
    store_outcomes!("cancelled", "{LEASE_END}, payload", "{IS_LISTED}");
pub(super) const CANCEL_LISTED: &str = formatcp!("DELETE FROM __alkstore_jobs WHERE {IS_LISTED}");

/// Builds a statement that ends the lease of a requeued job whose handler has ended. It must run
/// just before the job is deleted.
///
/// Without it, the parent's compensations would wait for that lease, because the trigger
/// `__alkstore_live_run_gone` can't tell an ack from a deletion.
macro_rules! end_lease {
    ($now:literal, $selection:literal) => {
        formatcp!(
            "UPDATE __alkstore_jobs SET claim_expires_at = min(claim_expires_at, {})
             WHERE run_id <> id AND typeof(claim_expires_at) = 'integer' AND {}",
            $now,
            formatcp!($selection)
        )
    };
}
pub(super) const END_LEASE: &str = end_lease!("?3", "{CLAIM_IS_VALID} AND id = ?4");

/// Statements that cancel jobs and retain them if the queue keeps done jobs. They take the same
/// parameters, except that `end_lease` and `keep` take the current time as an additional last one.
pub(super) struct GracefulCancel {
    pub(super) end_lease: &'static str,
    pub(super) keep: &'static str,
    pub(super) store_outcomes: &'static str,
    pub(super) delete: &'static str,
}

macro_rules! graceful_cancel {
    ($now:literal, $selection:literal) => {
        GracefulCancel {
            end_lease: end_lease!($now, $selection),
            keep: formatcp!(
                "INSERT INTO __alkstore_cancelled_jobs ({SHARED_COLUMNS}, last_error, errors, done_at, kept_until)
                 SELECT {SHARED_COLUMNS}, last_error, errors, {0}, CAST({0} + keep_done_s AS INTEGER)
                 FROM __alkstore_jobs CROSS JOIN __alkstore_policies USING (queue) WHERE keep_done_s IS NOT NULL AND {1}",
                $now, formatcp!($selection)
            ),
            store_outcomes: store_outcomes!("cancelled", "NULL, payload", $selection),
            delete: formatcp!("DELETE FROM __alkstore_jobs WHERE {}", formatcp!($selection)),
        }
    };
}
const HAS_NO_SIGNALS: &str = "NOT EXISTS (
    SELECT 1 FROM (SELECT run_id AS recipient, number FROM __alkstore_signals) WHERE recipient = run_id AND number > 0)";
/// Matches unclaimed jobs in queue `?2` that have no signals and haven't begun a workflow. A job that has expired at
/// `?3` is treated as dead, so that the outcome doesn't depend on whether a sweep came first.
const IS_UNSTARTED: &str = formatcp!(
    "+queue = ?2 AND has_begun IS NULL AND typeof(claim_expires_at) <> 'integer' AND coalesce(expires_at > ?3, 1) AND {HAS_NO_SIGNALS}"
);
pub(super) const CANCEL_UNSTARTED: GracefulCancel =
    graceful_cancel!("?4", "id = {JOB} AND {IS_UNSTARTED} AND {MAY_BE_SKIPPED}");
pub(super) const CANCEL_UNSTARTED_MEMBERS: GracefulCancel =
    graceful_cancel!("?4", "member_of = ?1 AND {IS_UNSTARTED}");
pub(super) const CANCEL_ONE: GracefulCancel = graceful_cancel!("?2", "id = ?1");
/// Doesn't match a job that has signals but no steps, because its clean-up must see them first.
pub(super) const CANCEL_CLAIMED: GracefulCancel = graceful_cancel!(
    "?5",
    "{CLAIM_IS_VALID} AND id = ?4 AND ({HAS_NO_SIGNALS}
        OR EXISTS (SELECT 1 FROM (SELECT run_id AS owner FROM __alkstore_steps) WHERE owner = run_id))"
);

/// Deletes acked jobs, unless the queue keeps done jobs. Callers append the ids, starting at `?4`.
const ACK_WHERE: &str = formatcp!("DELETE FROM __alkstore_jobs
     WHERE {CLAIM_IS_VALID} AND (SELECT keep_done_s FROM __alkstore_policies WHERE queue = ?1) IS NULL AND id");
pub(super) const ACK: &str = formatcp!("{ACK_WHERE} = ?4");
pub(super) static ACK_MANY: LazyLock<[String; CHUNKS.len()]> =
    LazyLock::new(|| multi_row(ACK_WHERE, 4));

/// Moves acked jobs to the done table with time `?4` and output `?5`, if the queue keeps done jobs.
/// The cast makes an overflowing sum saturate.
const MOVE_TO_DONE_WHERE: &str = formatcp!(
    "INSERT INTO __alkstore_done_jobs ({SHARED_COLUMNS}, last_error, errors, done_at, kept_until, output)
     SELECT {SHARED_COLUMNS}, last_error, errors, ?4, CAST(?4 + keep_done_s AS INTEGER), ?5
     FROM (SELECT keep_done_s FROM __alkstore_policies WHERE queue = ?1) CROSS JOIN __alkstore_jobs
     WHERE keep_done_s IS NOT NULL AND {CLAIM_IS_VALID} AND id"
);
const MOVE_TO_DONE: &str = formatcp!("{MOVE_TO_DONE_WHERE} = ?6");
static MOVE_MANY_TO_DONE: LazyLock<[String; CHUNKS.len()]> =
    LazyLock::new(|| multi_row(MOVE_TO_DONE_WHERE, 6));

/// The smallest batch for which a multi-row ack is faster than individual statements.
const MIN_MULTI_ROW_ACKS: usize = 16;

/// Builds a statement that moves the jobs matching `$selection` to the dead table. They keep their
/// error history, unless `$history` gives a new one.
macro_rules! to_dead {
    ($now:literal, $error:literal, $selection:literal) => {
        to_dead!($now, $error, $selection, "errors")
    };
    ($now:literal, $error:literal, $selection:literal, $history:expr) => {
        formatcp!(
            "INSERT INTO __alkstore_dead_jobs ({SHARED_COLUMNS}, died_at, purge_at, last_error, errors)
             SELECT {SHARED_COLUMNS}, {0}, CAST({0} + dead_letter_retention_s AS INTEGER), {1}, {2} FROM __alkstore_jobs WHERE {3}",
            $now, formatcp!($error), $history, formatcp!($selection)
        )
    };
}
pub(super) const FAIL: &str = to_dead!(
    "?5",
    "?6",
    "{CLAIM_IS_VALID} AND id = ?4",
    with_error!("?5", "?7")
);
pub(super) const EXPIRE_ONE: &str = to_dead!(
    "?2",
    "'{EXPIRED}'",
    "id = ?1 AND expires_at <= ?2 AND queue = ?3 RETURNING id, attempts, last_error"
);
pub(super) const ALL_EXPIRED: Overdue = Overdue {
    sizes: "SELECT length(payload) FROM __alkstore_jobs WHERE queue = ?1 AND expires_at <= ?2 ORDER BY expires_at LIMIT ?3",
    remove: to_dead!(
        "?2",
        "'{EXPIRED}'",
        "id IN (SELECT id FROM __alkstore_jobs WHERE queue = ?1 AND expires_at <= ?2 ORDER BY expires_at LIMIT ?3)
         RETURNING id, attempts, last_error"
    ),
};
const FIRST_UNLEASED: &str = formatcp!(
    "__alkstore_jobs WHERE queue = ?1 AND expires_at <= ?2 AND {NOT_LEASED} ORDER BY expires_at LIMIT ?3"
);
pub(super) const UNLEASED_EXPIRED: Overdue = Overdue {
    sizes: formatcp!("SELECT length(payload) FROM {FIRST_UNLEASED}"),
    remove: to_dead!(
        "?2",
        "'{EXPIRED}'",
        "id IN (SELECT id FROM {FIRST_UNLEASED}) RETURNING id, attempts, last_error"
    ),
};
pub(super) const FAIL_EXPIRED_LEASES: &str = to_dead!(
    "?2",
    "CASE WHEN expires_at <= ?2 THEN '{EXPIRED}' ELSE '{MAX_ATTEMPTS_EXCEEDED}' END",
    "(attempts >= max_attempts OR expires_at <= ?2) AND id IN (
         SELECT id FROM __alkstore_jobs WHERE queue = ?1 AND {LEASE_EXPIRED_AT} ?3
         ORDER BY claim_expires_at LIMIT {MAX_LAPSED_PER_CLAIM}
     ) RETURNING id, attempts, last_error",
    formatcp!(
        "CASE WHEN expires_at <= ?2 THEN errors ELSE {} END",
        with_error!("?2", "'{LEASE_EXPIRED}'")
    )
);

/// Which jobs [`finish`] should cancel or mark as dead.
pub(super) enum Selection<'w> {
    Cancelled(i64),
    /// Cancels these jobs, which must be in the queue.
    Listed(&'w [i64]),
    /// Cancels all live members of this fan-in.
    Members(i64),
    /// Cancels the jobs that these statements match, given these parameters.
    Gracefully(&'static GracefulCancel, &'w [Value<'w>]),
    /// A claimed job that failed permanently, and its error.
    Failed(&'w Settlement<'w>, &'w str),
    /// A job, if it has expired.
    Expired(i64),
    /// As many of [`ALL_EXPIRED`] or [`UNLEASED_EXPIRED`] as the budget allows, earliest first.
    Overdue(&'static Overdue, &'w mut Budget),
    /// Like `Overdue`, but without logging, because the sweep's caller logs a total.
    Swept(&'w mut Budget),
    /// Among the oldest expired leases, the jobs that are out of attempts or past their own expiry.
    LeaseExpired,
}

/// Cancels jobs or marks them as dead, and returns how many.
pub(super) async fn finish(
    conn: &mut Executor<'_>,
    time @ Time { now, .. }: Time,
    queue: &str,
    selection: Selection<'_>,
    wakes: &mut TopicSet,
) -> SqlResult<u64> {
    let has_effects =
        !matches!(selection, Selection::Failed(settlement, _) if !settlement.has_effects);
    let is_logged = !matches!(selection, Selection::Swept(_));
    let mut dead = Vec::new();
    let mut note_deaths = |died: Vec<(i64, i64, String)>| {
        if is_logged {
            log_deaths(queue, &died);
        }
        dead.extend(died.iter().map(|(id, ..)| *id));
        died.len() as u64
    };
    let dies = !matches!(
        selection,
        Selection::Cancelled(_)
            | Selection::Listed(_)
            | Selection::Members(_)
            | Selection::Gracefully(..)
    );
    let finished = match selection {
        Selection::Cancelled(id) => {
            conn.execute(STORE_CANCEL, &values![queue, id, time.now])
                .await?;
            conn.execute(CANCEL, &values![queue, id, time.now])
                .await?
                .changes
        }
        Selection::Listed(ids) => {
            let ids = serde_json::Value::from(ids).to_string();
            let ids = values![ids.as_str()];
            conn.execute(STORE_LISTED_CANCELS, &ids).await?;
            conn.execute(CANCEL_LISTED, &ids).await?.changes
        }
        Selection::Members(fan_in) => {
            conn.execute(STORE_CANCELS, &values![fan_in]).await?;
            conn.execute(CANCEL_MEMBERS, &values![fan_in])
                .await?
                .changes
        }
        Selection::Gracefully(cancel, values) => {
            let keep = [values, &values![now]].concat();
            conn.execute(cancel.end_lease, &keep).await?;
            let kept = conn.execute(cancel.keep, &keep).await?.changes;
            conn.execute(cancel.store_outcomes, values).await?;
            let cancelled = conn.execute(cancel.delete, values).await?.changes;
            if kept > 0 {
                // As acks do, purge more old jobs than we added.
                let limit = i64::try_from(2 * kept).unwrap_or(i64::MAX);
                conn.execute(PURGE_CANCELLED.remove, &values![queue, now, limit])
                    .await?;
            }
            cancelled
        }
        Selection::Failed(Settlement { claim, .. }, error) => {
            let message = errors::truncate(error);
            let fail = values![
                queue,
                claim.claims,
                time.leases,
                claim.id,
                now,
                error,
                message
            ];
            dead.push(claim.id);
            conn.execute(FAIL, &fail).await?.changes
        }
        Selection::Expired(id) => {
            let values = values![id, now, queue];
            note_deaths(conn.rows(EXPIRE_ONE, &values, tuple!(0, 1, 2)).await?)
        }
        Selection::Overdue(expired, budget) => {
            note_deaths(expire(conn, expired, queue, now, budget).await?)
        }
        Selection::Swept(budget) => {
            note_deaths(expire(conn, &ALL_EXPIRED, queue, now, budget).await?)
        }
        Selection::LeaseExpired => {
            let values = values![queue, now, time.leases];
            note_deaths((conn.rows(FAIL_EXPIRED_LEASES, &values, tuple!(0, 1, 2))).await?)
        }
    };
    if finished > 0 && dies {
        // Only a local wake is needed. Other processes detect a notice like any other new job.
        wakes.add(Topic::queue(&notices_queue(queue)));
    }
    if finished > 0 && has_effects {
        apply_effects(conn, now, queue, wakes).await?;
        if dies {
            dead_keys::remember(conn, &dead).await?;
        }
    }
    Ok(finished)
}

/// Marks expired jobs as dead, within the budget. Returns each one's id, attempts and error.
async fn expire(
    conn: &mut Executor<'_>,
    expired: &Overdue,
    queue: &str,
    now: i64,
    budget: &mut Budget,
) -> SqlResult<Vec<(i64, i64, String)>> {
    let mut died = Vec::new();
    while let Some(Chunk { rows, is_last }) = expired.next_chunk(conn, queue, now, budget).await? {
        let values = values![queue, now, rows];
        died.extend(conn.rows(expired.remove, &values, tuple!(0, 1, 2)).await?);
        if is_last {
            break;
        }
    }
    Ok(died)
}

/// Acks jobs with the same queue and claim count, and appends to `results` whether each took
/// effect.
pub(super) async fn ack(
    conn: &mut Executor<'_>,
    time: Time,
    acks: &[Settlement<'_>],
    results: &mut Results<bool>,
    wakes: &mut TopicSet,
) -> SqlResult<()> {
    let start = results.len();
    let shared = &claim_values(&acks[0].claim, time)[..3];
    if acks.iter().any(|ack| ack.output.is_some()) {
        outlined(fan_in::store_outputs(conn, time, acks)).await?;
    }
    // Each group has its own index pages. A statement that changes more than 64 KiB of pages makes
    // SQLite copy them to a temporary file, which costs more than acking the jobs one by one.
    let single_acks = if acks.iter().all(|ack| ack.is_only_grouped) {
        acks
    } else {
        ack_many(conn, &ACK_MANY, MIN_MULTI_ROW_ACKS, shared, acks, results).await?
    };
    for ack in single_acks {
        results.push(conn.update(ACK, &claim_values(&ack.claim, time)).await?);
    }
    if !results[start..].contains(&true) {
        results.truncate(start);
        outlined(move_to_done(conn, time, acks, results)).await?;
    }
    if zip(acks, &results[start..]).any(|(ack, applied)| *applied && ack.has_effects) {
        outlined(apply_effects(conn, time.now, acks[0].claim.queue, wakes)).await?;
    }
    Ok(())
}

/// Handles acks that deleted nothing, because the queue keeps done jobs or the claims were lost.
async fn move_to_done(
    conn: &mut Executor<'_>,
    time: Time,
    mut acks: &[Settlement<'_>],
    results: &mut Results<bool>,
) -> SqlResult<()> {
    let start = results.len();
    let may_purge = statements(acks) == Statements::Several;
    let [queue, claims, lease_time, _] = claim_values(&acks[0].claim, time);
    if acks.iter().all(|ack| ack.output.is_none()) {
        let shared = values![queue, claims, lease_time, time.now, Value::Null];
        acks = ack_many(conn, &MOVE_MANY_TO_DONE, 2, &shared, acks, results).await?;
    }
    for ack in acks {
        let move_to_done = values![
            queue,
            claims,
            lease_time,
            time.now,
            ack.output,
            ack.claim.id
        ];
        // A single ack runs without a transaction, so another process may have removed the policy
        // since `ACK` ran. Try `ACK` again before reporting the claim as lost.
        results.push(
            conn.update(MOVE_TO_DONE, &move_to_done).await?
                || conn.update(ACK, &claim_values(&ack.claim, time)).await?,
        );
    }
    let kept: i64 = results[start..]
        .iter()
        .map(|applied| i64::from(*applied))
        .sum();
    if kept > 0 && may_purge {
        // Purge more old jobs than we added, so that any backlog shrinks.
        let purge = values![queue, time.now, 2 * kept];
        conn.execute(PURGE_DONE.remove, &purge).await?;
    }
    Ok(())
}

/// Builds multi-row statements that take ids from parameter `first` on and return those affected.
fn multi_row(head: &str, first: usize) -> [String; CHUNKS.len()] {
    let id = |row| format!("?{}", first + row);
    chunked(&format!("{head} IN ("), id, ") RETURNING id")
}

/// Acks in chunks while at least `min_chunk` acks remain, and returns the rest.
async fn ack_many<'r, 'c>(
    conn: &mut Executor<'_>,
    statements: &'static [String; CHUNKS.len()],
    min_chunk: usize,
    shared: &[Value<'_>],
    mut remaining: &'r [Settlement<'c>],
    results: &mut Results<bool>,
) -> SqlResult<&'r [Settlement<'c>]> {
    while remaining.len() >= min_chunk {
        let (sql, size) = chunk(statements, remaining.len());
        let (acks, rest) = remaining.split_at(size);
        let mut values = shared.to_vec();
        values.extend(acks.iter().map(|ack| Value::Int(ack.claim.id)));
        let mut acked: Vec<i64> = conn.rows(sql, &values, |row| row.get(0)).await?;
        results.extend(acks.iter().map(|ack| {
            let found = acked.iter().position(|id| *id == ack.claim.id);
            // Remove the id, so that a duplicate ack of the same claim reports `false`.
            found.map(|at| acked.swap_remove(at)).is_some()
        }));
        remaining = rest;
    }
    Ok(remaining)
}
