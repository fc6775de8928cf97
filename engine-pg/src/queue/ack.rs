//! Acks.

use std::collections::HashSet;

use alkstore::Result;
use alkstore::engine::{ClaimId, Completion, Results};

use super::claim_holds;
use super::complete::{CLAIMS, COMPLETING, add_claims, held};
use super::unique::{delete_unique, end_gated};
use crate::Postgres;
use crate::sql::{NOW, changed, get, literal, set_lock_timeout};
use crate::statement::{Scope, Statement};

/// The statements that ack claims.
#[derive(Debug)]
pub(super) struct Acks {
    one: Statement,
    uniform: Statement,
    unique: Statement,
    any: Statement,
}

impl Acks {
    pub(super) fn new(schema: &str, channel: &str) -> Self {
        let many = "id = ANY ($2::bigint[])";
        let ended = end_gated(schema, NOW, "$3", "true");
        let plain = |jobs: &str| {
            let held = held_uniform(jobs, 5);
            let text = format!("DELETE FROM {schema}.jobs WHERE {held} RETURNING id, {ended}");
            Statement::waiting(COMPLETING, text).upkeep()
        };
        let unique = delete_unique(schema, channel, &held_uniform(many, 6), "$5::text[]", true);
        Self {
            one: plain("id = $2"),
            uniform: plain(many),
            unique: Statement::waiting(COMPLETING, unique).upkeep(),
            any: ack_any(schema),
        }
    }
}

/// A condition on the jobs of the queue `$3` that are held by the claims with the number `$4`.
///
/// An ack does not lock the rows in order first. A deadlock with another completion of the same claims
/// ends one of the two, which is retried.
fn held_uniform(jobs: &str, lock_timeout: usize) -> String {
    let holds = claim_holds(&format!("(SELECT {NOW})"));
    let wait = set_lock_timeout(lock_timeout);
    format!("{jobs} AND queue = $3 AND attempts + released = $4 AND {holds} AND {wait}")
}

/// Acks any claims of jobs without keys. Returns the position of each acked one.
fn ack_any(schema: &str) -> Statement {
    let held = held(schema, "ordinal", CLAIMS, &set_lock_timeout(5));
    let ended = end_gated(schema, NOW, "jobs.queue", "true");
    let text = format!(
        "WITH {held},
         done AS (
             DELETE FROM {schema}.jobs WHERE id = ANY (ARRAY(SELECT id FROM held)) RETURNING {ended}
         )
         SELECT min(ordinal) AS ordinal FROM held GROUP BY id"
    );
    Statement::waiting(COMPLETING, text).upkeep()
}

impl Postgres {
    pub(super) async fn ack(
        &self,
        scope: Scope<'_>,
        completions: &[Completion<'_>],
    ) -> Result<Results<bool>> {
        let Some(Completion { claim: first, .. }) = completions.first() else {
            return Ok(Results::new());
        };
        if completions[0].unique && self.inner().known_queues.contains(first.queue) {
            return Box::pin(self.ack_under_policy(scope, completions, &[])).await;
        }
        let is_like_first =
            |claim: &ClaimId<'_>| claim.queue == first.queue && claim.claims == first.claims;
        if completions.iter().all(|end| is_like_first(&end.claim)) {
            return self.ack_uniform(scope, completions).await;
        }
        if completions.iter().any(|end| end.unique) {
            return self.complete_any(scope, completions).await;
        }
        let (inner, acks) = (self.inner(), &self.inner().statements.queue.acks);
        let arguments = || add_claims(inner.arguments(), completions, |end| &end.claim);
        let rows = inner.run(scope, &acks.any, arguments).await?;
        changed(&rows, completions.len())
    }

    /// Acks claims of the queue and number of the first one.
    async fn ack_uniform(
        &self,
        scope: Scope<'_>,
        completions: &[Completion<'_>],
    ) -> Result<Results<bool>> {
        let (inner, acks) = (self.inner(), &self.inner().statements.queue.acks);
        let ids: Vec<_> = completions.iter().map(|ack| ack.claim.id).collect();
        let ClaimId { queue, claims, .. } = completions[0].claim;
        let (statement, one) = match ids[..] {
            [id] => (&acks.one, Some(id)),
            _ => (&acks.uniform, None),
        };
        let rows = if completions.iter().any(|ack| ack.unique) {
            let arguments = || inner.arguments().add(&ids[..]).add(queue).add(claims);
            self.end_jobs(scope, &acks.unique, queue, arguments).await?
        } else {
            let arguments = || {
                let arguments = match one {
                    Some(id) => inner.arguments().add(id),
                    None => inner.arguments().add(&ids[..]),
                };
                arguments.add(queue).add(claims)
            };
            inner.run(scope, statement, arguments).await?
        };
        let acked = rows.iter().map(|row| get(row, "id"));
        // Of a claim that is given twice, the first ack counts.
        let mut acked = acked.collect::<Result<HashSet<i64>>>()?;
        Ok(ids.iter().map(|id| acked.remove(id)).collect())
    }
}

/// An ack in the message of a commit. Such a message has no parameters, so the statement is prepared in SQL.
#[derive(Debug)]
pub(crate) struct CommitAck {
    /// Prepares the statement in a session.
    pub(crate) prepare: String,
    /// Restores the planner's setting for deferred triggers.
    restore: String,
}

impl CommitAck {
    pub(crate) fn new(schema: &str, enable_seqscan: &str) -> Self {
        let (holds, ended) = (claim_holds(NOW), end_gated(schema, NOW, "$3", "true"));
        // Only an error keeps the rest of the message from committing, and plain SQL cannot raise one.
        let prepare = format!(
            "PREPARE alkstore_ack (bigint, bigint, text, bigint) AS WITH acked AS (
                DELETE FROM {schema}.jobs
                WHERE id = $2 AND queue = $3 AND attempts + released = $4 AND {holds}
                RETURNING id, {ended}
            )
            SELECT ('lost the claim of job ' || $2 + count(*))::int FROM acked HAVING count(*) = 0; "
        );
        Self {
            prepare,
            restore: format!("SET LOCAL enable_seqscan = {}", literal(enable_seqscan)),
        }
    }

    /// Returns SQL that acks a claim or fails. A plan from when the table was empty must not read all of it.
    pub(crate) fn execute(&self, clock_offset: i64, claim: &ClaimId<'_>) -> String {
        let (id, queue, claims) = (claim.id, literal(claim.queue), claim.claims);
        format!(
            "SET LOCAL enable_seqscan = off; EXECUTE alkstore_ack ({clock_offset}, {id}, {queue}, {claims}); {}; ",
            self.restore
        )
    }
}
