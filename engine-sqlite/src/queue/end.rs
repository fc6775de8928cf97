//! All that removes live jobs.
//!
//! 1. One statement of [`end`] or [`ack`] deletes the jobs, or copies them to the dead or the done jobs, whose trigger
//!    deletes them. That of the dead jobs also copies their progress, and another leaves their notices.
//! 2. Triggers on the live jobs note the key of each, leave a check for its group, and tell its fan-in. So no end is
//!    missed, whether of an enqueue from SQL or of an earlier release.
//! 3. [`follow_ends`] does what needs the engine's clock or a wake: it starts the next run of each noted key, or frees
//!    the key, or keeps it taken for a time, and it lets the follow-ups of fan-ins run.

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

/// Acks a job unless its queue keeps done jobs. The ids follow, from `?4` on.
const ACK_WHERE: &str = formatcp!("DELETE FROM __alkstore_jobs
     WHERE {HELD} AND (SELECT keep_done_s FROM __alkstore_policies WHERE queue = ?1) IS NULL AND id");
pub(super) const ACK: &str = formatcp!("{ACK_WHERE} = ?4");
pub(super) static ACK_MANY: LazyLock<[String; CHUNKS.len()]> = LazyLock::new(|| many(ACK_WHERE, 4));

/// Acks a job at `?4` with the output `?5` if its queue keeps done jobs. The cast of a sum that overflows saturates.
const KEEP_WHERE: &str = formatcp!(
    "INSERT INTO __alkstore_done_jobs ({KEPT}, last_error, done_at, kept_until, output)
     SELECT {KEPT}, last_error, ?4, CAST(?4 + keep_done_s AS INTEGER), ?5
     FROM (SELECT keep_done_s FROM __alkstore_policies WHERE queue = ?1) CROSS JOIN __alkstore_jobs
     WHERE keep_done_s IS NOT NULL AND {HELD} AND id"
);
const KEEP: &str = formatcp!("{KEEP_WHERE} = ?6");
static KEEP_MANY: LazyLock<[String; CHUNKS.len()]> = LazyLock::new(|| many(KEEP_WHERE, 6));

/// Number of acks from which one statement for several is faster than one for each.
const FEWEST_ACKS: usize = 16;

/// Builds a statement that moves jobs to dead storage: the time, their last error, and their condition.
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

/// Selects the keys whose jobs have ended, their `unique_for_s`, and that and the group of the runs that
/// follow. A first row without a key says that the queue has a policy, or with the number 1 that a fan-in has a check.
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

/// Jobs of a queue that end without being done.
pub(super) enum Which<'w> {
    Cancelled(i64),
    /// The members of a fan-in, which are cancelled.
    Members(i64),
    /// The job of a claim, with its last error.
    Failed(&'w Settlement<'w>, &'w str),
    /// A job, if it has expired.
    Expired(i64),
    /// The expired jobs that fit a step, most overdue first.
    Overdue(&'w mut Step),
    /// The same for a sweep, whose caller logs their number.
    Swept(&'w mut Step),
    /// Of the most overdue claims, the jobs that have expired or have no attempts left.
    Lapsed,
}

/// Ends jobs, and returns their number.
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
        // Other processes find a notice as any new job.
        wakes.add(Topic::queue(&notices_queue(queue)));
    }
    if ended > 0 && has_effects {
        follow_ends(x, now, queue, wakes).await?;
    }
    Ok(ended)
}

/// Logs jobs that have died, and returns their number.
fn logged(queue: &str, died: &[(i64, i64, String)]) -> u64 {
    log_deaths(queue, died);
    died.len() as u64
}

/// Acks claims of one queue and number, and adds to `all` whether each has landed.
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

/// Goes on with acks that have deleted nothing: their jobs are kept, or their claims are lost.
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
        // A single ack has no transaction, so another process may have removed the policy in between.
        all.push(x.update(KEEP, &keep).await? || x.update(ACK, &held(&ack.claim, time)).await?);
    }
    let kept: i64 = all[start..].iter().map(|landed| i64::from(*landed)).sum();
    if kept > 0 && may_purge {
        // More than were added, so that a backlog shrinks.
        let purge = values![queue, time.now, 2 * kept];
        x.execute(PURGE_DONE.end, &purge).await?;
    }
    Ok(())
}

/// Builds the statements for several ids, which return those that they have found.
fn many(head: &str, first: usize) -> [String; CHUNKS.len()] {
    let id = |row| format!("?{}", first + row);
    chunked(&format!("{head} IN ("), id, ") RETURNING id")
}

/// Runs statements of [`many`] while at least `fewest` acks are left, and returns the rest.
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
            // Of two acks of one claim, the second has not landed.
            found.map(|at| acked.swap_remove(at)).is_some()
        }));
        run = rest;
    }
    Ok(run)
}

/// Follows the ends of the queue's jobs since the last call.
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
            // Other jobs, or callers of `wait`, may wait for the end.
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
