//! Ends of claims.

use std::iter::zip;
use std::sync::LazyLock;

use alkstore::engine::{ClaimId, Completion, Outcome, Progress, Results, Topic, TopicSet};

use super::keys::settle;
use super::sweep::PURGE_DONE;
use crate::database::Time;
use crate::error::SqlResult;
use crate::executor::{CHUNKS, Executor, Value, chunk, chunked, values};
use crate::notify::mark_changed;
use crate::scope::Statements;

// Selects the claim `?1`, `?2`, `?3` if it has not lapsed at `?4`, and the job was not claimed since.
macro_rules! held {
    () => {
        " WHERE id = ?1 AND queue = ?2 AND attempts + released = ?3 
        AND claim_expires_at BETWEEN ?4 AND 9223372036854775807"
    };
}
/// Acks a job unless its queue keeps done jobs.
pub(super) const ACK: &str = concat! {
    "DELETE FROM __alkstore_jobs", held!(),
    " AND (SELECT keep_done_s FROM __alkstore_policies WHERE queue = ?2) IS NULL"
};

/// Acks a job at `?5` with the output `?6` if its queue keeps done jobs. The cast of a sum that overflows saturates.
const KEEP: &str = concat! {
    "INSERT INTO __alkstore_done_jobs (", shared_columns!(), ", last_error, done_at, kept_until, output)
    SELECT ", shared_columns!(), ", last_error, ?5, CAST(?5 + keep_done_s AS INTEGER), ?6
    FROM __alkstore_jobs JOIN __alkstore_policies USING (queue)", held!(), " AND keep_done_s IS NOT NULL"
};

/// Does the same without outputs for several jobs, with the arguments of [`ACK_MANY`] and the time `?4`.
static KEEP_MANY: LazyLock<[String; CHUNKS.len()]> = LazyLock::new(|| {
    let head = concat! {
        "INSERT INTO __alkstore_done_jobs (", shared_columns!(), ", last_error, done_at, kept_until)
        SELECT ", shared_columns!(), ", last_error, ?4, CAST(?4 + keep_done_s AS INTEGER)
        FROM (SELECT keep_done_s FROM __alkstore_policies WHERE queue = ?1) CROSS JOIN __alkstore_jobs
        WHERE keep_done_s IS NOT NULL AND +queue = ?1 AND attempts + released = ?2
            AND claim_expires_at BETWEEN ?3 AND 9223372036854775807 AND id IN ("
    };
    chunked(head, |row| format!("?{}", row + 5), ") RETURNING id")
});

const PROGRESS: &str = concat! { "UPDATE __alkstore_jobs SET progress = ?5", held!() };
/// Acks several jobs of one queue with the same number of claims, and returns their ids. Without the `+`
/// SQLite could search all claims of the queue.
pub(super) static ACK_MANY: LazyLock<[String; CHUNKS.len()]> = LazyLock::new(|| {
    let head = "DELETE FROM __alkstore_jobs WHERE +queue = ?1 AND attempts + released = ?2 \
                AND claim_expires_at BETWEEN ?3 AND 9223372036854775807 \
        AND (SELECT keep_done_s FROM __alkstore_policies WHERE queue = ?1) IS NULL AND id IN (";
    chunked(head, |row| format!("?{}", row + 4), ") RETURNING id")
});
/// Makes a job ready again at `?5`. A clock that was ahead at the enqueue must not let it count as ready
/// since then.
pub(super) const RETRY: &str = concat! {
    "UPDATE __alkstore_jobs
     SET worker_id = NULL, claim_expires_at = NULL, run_at = ?5, last_error = ?6,
         created_at = min(created_at, ?7)", held!()
};
pub(super) const RELEASE: &str = concat! {
    "UPDATE __alkstore_jobs SET worker_id = NULL, claim_expires_at = NULL,
         attempts = attempts - 1, released = released + 1", held!()
};
/// Releases a job until `?5`, with the same care.
pub(super) const SNOOZE: &str = concat! {
    "UPDATE __alkstore_jobs SET worker_id = NULL, claim_expires_at = NULL,
         attempts = attempts - 1, released = released + 1,
         run_at = ?5, created_at = min(created_at, ?6)", held!()
};
pub(super) const FAIL: &str = move_to_dead!(
    "?5",
    "id = ?1 AND queue = ?3 AND attempts + released = ?4 
    AND claim_expires_at BETWEEN ?6 AND 9223372036854775807"
);
pub(super) const EXTEND: &str =
    concat! { "UPDATE __alkstore_jobs SET claim_expires_at = ?5", held!() };

/// Number of acks from which one statement for several is faster than one for each.
const FEWEST_ACKS: usize = 16;

/// Ends claims, each by itself. Returns whether each end has landed, and the queues to wake.
pub(crate) async fn complete(
    x: &mut Executor<'_>,
    time: Time,
    completions: &[Completion<'_>],
) -> SqlResult<(Results<bool>, TopicSet)> {
    complete_with(x, time, completions, &[]).await
}

/// Does the same as [`complete`], with outputs for the jobs that are kept.
pub(super) async fn complete_with(
    x: &mut Executor<'_>,
    time: Time,
    completions: &[Completion<'_>],
    outputs: &[Option<&[u8]>],
) -> SqlResult<(Results<bool>, TopicSet)> {
    let mut all = Results::with_capacity(completions.len());
    let mut wakes = TopicSet::default();
    // Queues with jobs whose keys may have to be settled.
    let mut ended = Vec::new();
    for run in completions.chunk_by(are_similar_acks) {
        let start = all.len();
        let rest = ack_many(x, time, run, false, &mut all).await?;
        for completion in rest {
            all.push(end(x, time, completion).await?);
        }
        if run[0].outcome == Outcome::Done && !all[start..].contains(&true) {
            all.truncate(start);
            Box::pin(keep(
                x,
                time,
                run,
                outputs.get(start..).unwrap_or_default(),
                &mut all,
            ))
            .await?;
        }
    }
    for (completion, &landed) in zip(completions, &all) {
        let queue = completion.claim.queue;
        if landed && is_pending_after(completion) {
            mark_changed(x, Topic::queue(queue)).await?;
            wakes.add(Topic::queue(queue));
        } else if landed && completion.unique && !ended.contains(&queue) {
            ended.push(queue);
        }
    }
    for queue in ended {
        settle(x, time.now, queue, &mut wakes).await?;
    }
    Ok((all, wakes))
}

/// Acks jobs of one queue of which none was deleted, as they are kept or their claims are lost.
async fn keep(
    x: &mut Executor<'_>,
    time: Time,
    acks: &[Completion<'_>],
    outputs: &[Option<&[u8]>],
    all: &mut Results<bool>,
) -> SqlResult<()> {
    let start = all.len();
    let rest = match outputs {
        [] => ack_many(x, time, acks, true, all).await?,
        _ => acks,
    };
    for (n, ack) in rest.iter().enumerate() {
        let claim @ [id, queue, claims, at] = held(&ack.claim, time);
        let output = outputs.get(n).copied().flatten();
        let is_kept = x
            .update(
                KEEP,
                &[id, queue, claims, at, time.now.into(), output.into()],
            )
            .await?;
        // A single ack has no transaction, so another process may have removed the policy in between.
        all.push(is_kept || x.update(ACK, &claim).await?);
    }
    let kept: i64 = all[start..].iter().map(|landed| i64::from(*landed)).sum();
    if kept > 0 && statements(acks) == Statements::Several {
        // More than were added, so that a backlog shrinks.
        x.execute(
            PURGE_DONE.end,
            &values![acks[0].claim.queue, time.now, 2 * kept],
        )
        .await?;
    }
    Ok(())
}

pub(super) async fn save_progress(
    x: &mut Executor<'_>,
    time: Time,
    report: &Progress<'_>,
) -> SqlResult<()> {
    let [id, queue, claims, at] = held(&report.claim, time);
    x.execute(PROGRESS, &[id, queue, claims, at, report.value.into()])
        .await
        .map(drop)
}

/// Tells whether one statement can ack both jobs.
fn are_similar_acks(one: &Completion<'_>, other: &Completion<'_>) -> bool {
    let is_ack = |completion: &Completion<'_>| matches!(completion.outcome, Outcome::Done);
    let (claim, next) = (&one.claim, &other.claim);
    is_ack(one) && is_ack(other) && claim.queue == next.queue && claim.claims == next.claims
}

/// Acks similar jobs together, and adds whether each ack has landed. Returns the last ones, which are too few.
async fn ack_many<'r, 'c>(
    x: &mut Executor<'_>,
    time: Time,
    mut run: &'r [Completion<'c>],
    keeps: bool,
    all: &mut Results<bool>,
) -> SqlResult<&'r [Completion<'c>]> {
    let (statements, fewest) = if keeps {
        (&KEEP_MANY, 2)
    } else {
        (&ACK_MANY, FEWEST_ACKS)
    };
    while run.len() >= fewest {
        let (sql, size) = chunk(statements, run.len());
        let (acks, rest) = run.split_at(size);
        let [_, queue, claims, at] = held(&run[0].claim, time);
        let mut values = vec![queue, claims, at];
        values.extend(keeps.then_some(Value::Int(time.now)));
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

async fn end(x: &mut Executor<'_>, time: Time, completion: &Completion<'_>) -> SqlResult<bool> {
    let [id, queue, claims, at] = held(&completion.claim, time);
    let now = Value::Int(time.now);
    let after = |delay| Value::Int(time.now.saturating_add(delay));
    match completion.outcome {
        Outcome::Done => x.update(ACK, &[id, queue, claims, at]).await,
        Outcome::Retry { delay, error } => {
            let retry = [id, queue, claims, at, after(delay), Value::Text(error), now];
            x.update(RETRY, &retry).await
        }
        Outcome::Release { delay } if delay > 0 => {
            let snooze = [id, queue, claims, at, after(delay), now];
            x.update(SNOOZE, &snooze).await
        }
        Outcome::Release { .. } => x.update(RELEASE, &[id, queue, claims, at]).await,
        Outcome::Dead { error } => {
            let fail = [id, now, queue, claims, Value::Text(error), at];
            x.update(FAIL, &fail).await
        }
    }
}

/// Sets the deadline of a claim, and tells whether the claim still held.
pub(super) async fn extend(
    x: &mut Executor<'_>,
    time: Time,
    claim: &ClaimId<'_>,
    extend: i64,
) -> SqlResult<bool> {
    let [id, queue, claims, at] = held(claim, time);
    let deadline = Value::Int(time.now.saturating_add(extend));
    x.update(EXTEND, &[id, queue, claims, at, deadline]).await
}

/// Tells whether the job is pending after this end of its claim.
fn is_pending_after(completion: &Completion<'_>) -> bool {
    matches!(
        completion.outcome,
        Outcome::Retry { .. } | Outcome::Release { .. }
    )
}

/// Returns the number of statements with which these claims end.
pub(super) fn statements(completions: &[Completion<'_>]) -> Statements {
    match completions {
        [only] if !is_pending_after(only) && !only.unique => Statements::One,
        _ => Statements::Several,
    }
}

/// Returns the values of `held!`.
fn held<'a>(claim: &ClaimId<'a>, time: Time) -> [Value<'a>; 4] {
    values![claim.id, claim.queue, claim.claims, time.leases]
}
