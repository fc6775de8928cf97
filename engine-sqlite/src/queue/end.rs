//! Finishing live jobs: acks, failures, expiry and cancellation.
//!
//! A finished job can affect its unique key, group and fan-in. SQL producers and older releases
//! also remove jobs, so triggers record these effects. But triggers can't read the engine's clock
//! or wake receivers, so the work has three stages:
//!
//! 1. [`end`] or [`ack`] deletes the job, or copies it to the dead or done table, where a trigger
//!    deletes the live row. For a dead job, triggers also copy its progress and enqueue any notice.
//! 2. Delete triggers on the live table record the job's unique key, insert a check for its group
//!    and update its fan-in.
//! 3. [`follow_ends`] processes each recorded key: it enqueues the rerun, reserves the key for
//!    `unique_for_s`, or frees it. It also releases the follow-ups of completed fan-ins.
//!
//! See `docs/decisions/fan-ins.md` and `docs/decisions/deaths.md`.

pub(super) mod purge;

use std::iter::zip;
use std::sync::LazyLock;

use alkstore::engine::{
    EXPIRED, MAX_ATTEMPTS_EXCEEDED, MAX_LAPSED_PER_CLAIM, Results, Settlement, Topic, TopicSet,
    log_deaths, notices_queue,
};
use const_format::formatcp;

use super::fan_in::{self, HAS_CHECKS, STORE_CANCEL, STORE_CANCELS};
use super::insert::keyed::start_next_run;
use super::lease::{held, statements};
use super::row::{HELD, KEPT, LAPSED_AT};
use crate::database::Time;
use crate::error::SqlResult;
use crate::executor::{CHUNKS, Executor, Value, chunk, chunked, tuple, values};
use crate::notify::wake_queue;
use crate::scope::Statements;
use crate::step::Step;
use purge::{Overdue, PURGE_DONE};

const CANCEL: &str = "DELETE FROM __alkstore_jobs WHERE queue = ?1 AND id = ?2";
const CANCEL_MEMBERS: &str = "DELETE FROM __alkstore_jobs WHERE member_of = ?1";

/// Deletes acked jobs, unless the queue keeps done jobs. Callers append the ids, starting at `?4`.
const ACK_WHERE: &str = formatcp!("DELETE FROM __alkstore_jobs
     WHERE {HELD} AND (SELECT keep_done_s FROM __alkstore_policies WHERE queue = ?1) IS NULL AND id");
pub(super) const ACK: &str = formatcp!("{ACK_WHERE} = ?4");
pub(super) static ACK_MANY: LazyLock<[String; CHUNKS.len()]> = LazyLock::new(|| many(ACK_WHERE, 4));

/// Moves acked jobs to the done table with time `?4` and output `?5`, if the queue keeps done jobs.
/// The cast makes an overflowing sum saturate.
const KEEP_WHERE: &str = formatcp!(
    "INSERT INTO __alkstore_done_jobs ({KEPT}, last_error, done_at, kept_until, output)
     SELECT {KEPT}, last_error, ?4, CAST(?4 + keep_done_s AS INTEGER), ?5
     FROM (SELECT keep_done_s FROM __alkstore_policies WHERE queue = ?1) CROSS JOIN __alkstore_jobs
     WHERE keep_done_s IS NOT NULL AND {HELD} AND id"
);
const KEEP: &str = formatcp!("{KEEP_WHERE} = ?6");
static KEEP_MANY: LazyLock<[String; CHUNKS.len()]> = LazyLock::new(|| many(KEEP_WHERE, 6));

/// The smallest batch for which a multi-row ack is faster than individual statements.
const FEWEST_ACKS: usize = 16;

/// Builds a statement that moves the jobs matching `$which` to the dead table.
macro_rules! to_dead {
    ($now:literal, $error:literal, $which:literal) => {
        formatcp!(
            "INSERT INTO __alkstore_dead_jobs ({KEPT}, died_at, purge_at, last_error)
             SELECT {KEPT}, {0}, CAST({0} + dead_letter_retention_s AS INTEGER), {1} FROM __alkstore_jobs WHERE {2}",
            $now, formatcp!($error), formatcp!($which)
        )
    };
}
pub(super) const FAIL: &str = to_dead!("?5", "?6", "{HELD} AND id = ?4");
pub(super) const EXPIRE_ONE: &str = to_dead!(
    "?2",
    "'{EXPIRED}'",
    "id = ?1 AND expires_at <= ?2 AND queue = ?3 RETURNING id, attempts, last_error"
);
pub(super) const EXPIRE: Overdue = Overdue {
    sizes: "SELECT length(payload) FROM __alkstore_jobs WHERE queue = ?1 AND expires_at <= ?2 ORDER BY expires_at LIMIT ?3",
    end: to_dead!(
        "?2",
        "'{EXPIRED}'",
        "id IN (SELECT id FROM __alkstore_jobs WHERE queue = ?1 AND expires_at <= ?2 ORDER BY expires_at LIMIT ?3)"
    ),
};
const EXPIRE_AND_RETURN: &str = formatcp!("{} RETURNING id, attempts, last_error", EXPIRE.end);
pub(super) const END_LAPSED: &str = to_dead!(
    "?2",
    "CASE WHEN expires_at <= ?2 THEN '{EXPIRED}' ELSE '{MAX_ATTEMPTS_EXCEEDED}' END",
    "(attempts >= max_attempts OR expires_at <= ?2) AND id IN (
         SELECT id FROM __alkstore_jobs WHERE queue = ?1 AND {LAPSED_AT} ?3
         ORDER BY claim_expires_at LIMIT {MAX_LAPSED_PER_CLAIM}
     ) RETURNING id, attempts, last_error"
);

/// Selects the work for [`follow_ends`]. Each row has a finished job's key and `unique_for_s`, then
/// the `unique_for_s` and group of its rerun, if any.
///
/// Rows with a null key come first and act as flags. Their second column is 0 if the queue has a
/// policy, or 1 if a fan-in needs checking.
pub(super) const ENDED: &str = formatcp!(
    "SELECT e.key, coalesce(k.unique_for_s, 0), n.unique_for_s, n.group_key
    FROM __alkstore_ended_keys e
     LEFT JOIN __alkstore_unique_keys k ON k.queue = e.queue AND k.key = e.key
     LEFT JOIN __alkstore_next_runs n ON n.queue = e.queue AND n.unique_key = e.key
     WHERE e.queue = ?1
     UNION ALL SELECT NULL, 0, NULL, NULL FROM __alkstore_policies WHERE queue = ?1
     UNION ALL SELECT NULL, 1, NULL, NULL WHERE {HAS_CHECKS} ORDER BY 1"
);
pub(super) const FREE_KEY: &str =
    "DELETE FROM __alkstore_unique_keys WHERE queue = ?1 AND key = ?2";
pub(super) const KEEP_KEY: &str =
    "UPDATE __alkstore_unique_keys SET free_at = ?3 WHERE queue = ?1 AND key = ?2";
pub(super) const FOLLOWED: &str = "DELETE FROM __alkstore_ended_keys WHERE queue = ?1";

/// Which jobs [`end`] should cancel or mark as dead.
pub(super) enum Which<'w> {
    Cancelled(i64),
    /// Cancels all live members of this fan-in.
    Members(i64),
    /// A claimed job that failed permanently, and its error.
    Failed(&'w Settlement<'w>, &'w str),
    /// A job, if it has expired.
    Expired(i64),
    /// As many expired jobs as the budget allows, earliest expiry first.
    Overdue(&'w mut Step),
    /// Like `Overdue`, but without logging, because the sweep's caller logs a total.
    Swept(&'w mut Step),
    /// Among the oldest expired leases, the jobs that are out of attempts or past their own expiry.
    Lapsed,
}

/// Cancels jobs or marks them as dead, and returns how many.
pub(super) async fn end(
    x: &mut Executor<'_>,
    time @ Time { now, .. }: Time,
    queue: &str,
    which: Which<'_>,
    wakes: &mut TopicSet,
) -> SqlResult<u64> {
    let has_effects = !matches!(which, Which::Failed(settlement, _) if !settlement.has_effects);
    let dies = !matches!(which, Which::Cancelled(_) | Which::Members(_));
    let ended = match which {
        Which::Cancelled(id) => {
            x.execute(STORE_CANCEL, &values![queue, id]).await?;
            x.execute(CANCEL, &values![queue, id]).await?.changes
        }
        Which::Members(fan_in) => {
            x.execute(STORE_CANCELS, &values![fan_in]).await?;
            x.execute(CANCEL_MEMBERS, &values![fan_in]).await?.changes
        }
        Which::Failed(Settlement { claim, .. }, error) => {
            let fail = values![queue, claim.claims, time.leases, claim.id, now, error];
            x.execute(FAIL, &fail).await?.changes
        }
        Which::Expired(id) => logged(
            queue,
            &x.rows(EXPIRE_ONE, &values![id, now, queue], tuple!(0, 1, 2))
                .await?,
        ),
        Which::Overdue(step) => {
            let mut died = Vec::new();
            while let Some((rows, is_last)) = EXPIRE.next(x, queue, now, step).await? {
                died.extend(
                    x.rows(
                        EXPIRE_AND_RETURN,
                        &values![queue, now, rows],
                        tuple!(0, 1, 2),
                    )
                    .await?,
                );
                if is_last {
                    break;
                }
            }
            logged(queue, &died)
        }
        Which::Swept(step) => EXPIRE.run(x, queue, now, step).await?,
        Which::Lapsed => {
            let lapsed = values![queue, now, time.leases];
            logged(queue, &x.rows(END_LAPSED, &lapsed, tuple!(0, 1, 2)).await?)
        }
    };
    if ended > 0 && dies {
        // Only a local wake is needed. Other processes detect a notice like any other new job.
        wakes.add(Topic::queue(&notices_queue(queue)));
    }
    if ended > 0 && has_effects {
        follow_ends(x, now, queue, wakes).await?;
    }
    Ok(ended)
}

/// Logs the dead jobs and returns how many there are.
fn logged(queue: &str, died: &[(i64, i64, String)]) -> u64 {
    log_deaths(queue, died);
    died.len() as u64
}

/// Acks jobs with the same queue and claim count, and appends to `all` whether each took effect.
pub(super) async fn ack(
    x: &mut Executor<'_>,
    time: Time,
    acks: &[Settlement<'_>],
    all: &mut Results<bool>,
    wakes: &mut TopicSet,
) -> SqlResult<()> {
    let (start, shared) = (all.len(), &held(&acks[0].claim, time)[..3]);
    if acks.iter().any(|ack| ack.output.is_some()) {
        Box::pin(fan_in::store_outputs(x, time, acks)).await?;
    }
    for ack in ack_many(x, (&ACK_MANY, FEWEST_ACKS), shared, acks, all).await? {
        all.push(x.update(ACK, &held(&ack.claim, time)).await?);
    }
    if !all[start..].contains(&true) {
        all.truncate(start);
        Box::pin(keep(x, time, acks, all)).await?;
    }
    if zip(acks, &all[start..]).any(|(ack, landed)| *landed && ack.has_effects) {
        Box::pin(follow_ends(x, time.now, acks[0].claim.queue, wakes)).await?;
    }
    Ok(())
}

/// Handles acks that deleted nothing, because the queue keeps done jobs or the claims were lost.
async fn keep(
    x: &mut Executor<'_>,
    time: Time,
    mut acks: &[Settlement<'_>],
    all: &mut Results<bool>,
) -> SqlResult<()> {
    let (start, may_purge) = (all.len(), statements(acks) == Statements::Several);
    let [queue, claims, at, _] = held(&acks[0].claim, time);
    if acks.iter().all(|ack| ack.output.is_none()) {
        let shared = values![queue, claims, at, time.now, Value::Null];
        acks = ack_many(x, (&KEEP_MANY, 2), &shared, acks, all).await?;
    }
    for ack in acks {
        let keep = values![queue, claims, at, time.now, ack.output, ack.claim.id];
        // A single ack runs without a transaction, so another process may have removed the policy
        // since `ACK` ran. Try `ACK` again before reporting the claim as lost.
        all.push(x.update(KEEP, &keep).await? || x.update(ACK, &held(&ack.claim, time)).await?);
    }
    let kept: i64 = all[start..].iter().map(|landed| i64::from(*landed)).sum();
    if kept > 0 && may_purge {
        // Purge more old jobs than we added, so that any backlog shrinks.
        let purge = values![queue, time.now, 2 * kept];
        x.execute(PURGE_DONE.end, &purge).await?;
    }
    Ok(())
}

/// Builds multi-row statements that take ids from parameter `first` on and return those affected.
fn many(head: &str, first: usize) -> [String; CHUNKS.len()] {
    let id = |row| format!("?{}", first + row);
    chunked(&format!("{head} IN ("), id, ") RETURNING id")
}

/// Acks in chunks while at least `fewest` acks remain, and returns the rest.
async fn ack_many<'r, 'c>(
    x: &mut Executor<'_>,
    (statements, fewest): (&'static [String; CHUNKS.len()], usize),
    shared: &[Value<'_>],
    mut run: &'r [Settlement<'c>],
    all: &mut Results<bool>,
) -> SqlResult<&'r [Settlement<'c>]> {
    while run.len() >= fewest {
        let (sql, size) = chunk(statements, run.len());
        let (acks, rest) = run.split_at(size);
        let mut values = shared.to_vec();
        values.extend(acks.iter().map(|ack| Value::Int(ack.claim.id)));
        let mut acked: Vec<i64> = x.rows(sql, &values, |row| row.get(0)).await?;
        all.extend(acks.iter().map(|ack| {
            let found = acked.iter().position(|id| *id == ack.claim.id);
            // Remove the id, so that a duplicate ack of the same claim reports `false`.
            found.map(|at| acked.swap_remove(at)).is_some()
        }));
        run = rest;
    }
    Ok(run)
}

/// Processes the unique keys, fan-ins and wakes for jobs that have finished since the last call.
pub(super) async fn follow_ends(
    x: &mut Executor<'_>,
    now: i64,
    queue: &str,
    wakes: &mut TopicSet,
) -> SqlResult<()> {
    type Ended = (Option<String>, i64, Option<i64>, Option<String>);
    let ended: Vec<Ended> = x.rows(ENDED, &values![queue], tuple!(0, 1, 2, 3)).await?;
    for (key, unique_for_s, of_next_run, group) in &ended {
        match (key.as_deref(), *of_next_run) {
            (None, _) if *unique_for_s == 1 => Box::pin(fan_in::follow(x, now, wakes)).await?,
            // Under a policy, other jobs or callers of `wait` may be waiting for a job to finish.
            (None, _) => wake_queue(x, queue, wakes).await?,
            (Some(key), Some(unique_for_s)) => {
                start_next_run(x, queue, key, unique_for_s, group.as_deref()).await?;
                wakes.add(Topic::queue(queue));
            }
            (Some(key), None) if *unique_for_s > 0 => {
                let free_at = now.saturating_add(*unique_for_s);
                x.execute(KEEP_KEY, &values![queue, key, free_at]).await?;
            }
            (Some(key), None) => _ = x.execute(FREE_KEY, &values![queue, key]).await?,
        }
    }
    if ended.iter().any(|(key, ..)| key.is_some()) {
        x.execute(FOLLOWED, &values![queue]).await?;
    }
    Ok(())
}
