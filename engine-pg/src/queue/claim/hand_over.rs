//! Acking jobs and claiming their successors in one statement.
//!
//! A separate ack wakes every process, which then all try to claim the one place that it has freed.
//! Here the claim takes that place itself, so we only wake the queue if places may be left.
//!
//! This serves a worker's jobs under a limit or in busy groups. `ack_before_claim` takes the queue's
//! lock first, because upgrading the gated ack's shared lock could deadlock.

use std::time::Instant;

use alkstore::Result;
use alkstore::engine::{BoundedClaim, HandedOver, Scope, Settlement};
use sqlx::postgres::PgRow;

use super::history::Served;
use super::statements::{CLAIMING, GATED_PARAMETERS, claim_bounded};
use super::{ClaimStatus, CombinedClaim, gated_job};
use crate::Postgres;
use crate::error::may_have_committed;
use crate::execute::{FIRST_LOCK_TIMEOUT, single_attempt};
use crate::queue::row::CLAIM_COLUMNS;
use crate::queue::wake::waking;
use crate::sql::{NOW, get};
use crate::stamp::claim_counts;
use crate::statement::Statement;

/// Acks the jobs `$ids`, and then runs the gated claim. Returns at least one row.
pub(super) fn statement(schema: &str, channel: &str) -> Statement {
    // Reading `acks` in an argument makes it run first.
    let claim = claim_bounded(schema, "(SELECT $queue::text FROM acks)");
    let counts = claim_counts(schema, "$ids", "$claim_counts");
    let has_freed_more = "cardinality(acked) > (SELECT count(id) FROM claimed)";
    // If we crash, an idle process must notice when the new lease ends.
    let has_shorter_lease =
        "(first_deadline > (SELECT min(claim_expires_at) FROM claimed)) IS TRUE";
    let wakes = format!("(has_effects OR {has_freed_more} OR {has_shorter_lease})");
    let waking = waking(channel, &wakes);
    let text = format!(
        "WITH acks AS MATERIALIZED (SELECT * FROM {schema}.ack_before_claim({NOW}, $queue, $ids, {counts}, $purge_quota)),
            claimed AS MATERIALIZED ({claim})
        SELECT {CLAIM_COLUMNS}, has_policy, is_limited, acked, {waking} FROM acks LEFT JOIN claimed ON true"
    );
    let parameters = format!("{GATED_PARAMETERS}, ids, claim_counts, purge_quota, wakes");
    Statement::new(CLAIMING, &parameters, text).allow_reserved()
}

impl Postgres {
    pub(in crate::queue) async fn hand_over(
        &self,
        acks: &[Settlement<'_>],
        claim: BoundedClaim<'_>,
    ) -> Result<Option<HandedOver>> {
        let inner = self.inner();
        let queue = claim.request.queue;
        let wanted = CombinedClaim::new(queue, &[claim], claim.can_recover);
        let watermarks = self.watermarks_for_claim(queue).await;
        let purge_quota = self.purge_quota(queue, acks.len());
        // If expired leases must be cleaned up first, we claim nothing. The wake brings a regular claim.
        let arguments = || {
            self.gated_arguments(&wanted, watermarks.as_deref(), ClaimStatus::Plain)
                .add_column("ids", acks, |ack| ack.claim.id)
                .add_column("claim_counts", acks, |ack| ack.claim.claims)
                .add("purge_quota", purge_quota)
        };
        let started = Instant::now();
        let (statement, queues) = (&self.sql().claims.hand_over, [queue]);
        let rows = self.run_waking(Scope::AutoCommit, statement, &queues, arguments);
        let rows = match single_attempt(FIRST_LOCK_TIMEOUT, rows).await {
            Ok(rows) => rows,
            Err(error) if may_have_committed(&error) => return Err(error),
            Err(_) => return Ok(None),
        };

        let has_job = |row: &&PgRow| matches!(get::<Option<i64>>(row, "id"), Ok(Some(_)));
        let jobs = rows.iter().filter(has_job).map(gated_job);
        let jobs = jobs.collect::<Result<Vec<_>>>()?;
        inner
            .features
            .watermarks
            .record(queue, &jobs, started.elapsed());
        let served = Served::regular(&jobs, &wanted);
        (inner.features.claim_history)
            .update(queue, |history| history.record(started, &jobs, served));
        let acked: Vec<i64> = rows
            .first()
            .map_or(Ok(Vec::new()), |row| get(row, "acked"))?;
        let is_acked = (1..).zip(acks).map(|(nth, _)| acked.contains(&nth));
        Ok(Some(HandedOver::new(is_acked.collect(), jobs)))
    }
}
