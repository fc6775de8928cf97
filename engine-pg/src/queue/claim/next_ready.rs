//! How long an idle worker can sleep before claiming again.
//!
//! This must agree with the claims. See the checklist in [`super`].

use std::time::Duration;

use alkstore::Result;
use alkstore::engine::POLICY_REREAD;

use super::candidates;
use crate::Postgres;
use crate::queue::end::purge::next_expiry;
use crate::queue::policy::{QueueKind, bookmark, claims, has_groups, is_paused};
use crate::queue::row::{IMMEDIATELY, NOT_PENDING, SAME_QUEUE_HASH};
use crate::queue::watermark::{JobIndex, Origin, Scans, Start};
use crate::sql::{EXACT_CLOCK, NOW, get};
use crate::statement::{Scope, Statement, arguments};

/// Polling interval in seconds while another transaction may have a ready job locked.
const LOCKED_POLL_S: &str = "0.05";

/// Selects the seconds until a delayed job in `$queue` is due or a lease expires. The result is
/// null if the queue is paused or there is nothing to wait for.
///
/// Locked jobs need polling, because claims skip them and a rollback sends no wake. The caller has
/// just claimed what it could, so we assume that any remaining immediately ready job was locked.
/// For other jobs, a nonzero `xmax` indicates a possible lock.
///
/// The gated variant also accounts for groups, limits and rates. If the plain variant is used on a
/// gated queue, the worker may wake early, and its claim then discovers that the queue is gated.
///
/// Both variants wake for [`next_expiry`], whatever the policy allows.
///
/// With watermarks, the statement looks only one second ahead and has the worker ask again then.
/// Finished jobs leave dead index entries at future times too, which watermarks can't skip.
pub(super) fn next_ready(scans: Scans<'_>, kind: QueueKind) -> Statement {
    let schema = scans.schema;
    let watermarks = scans.subqueries();
    let uses_watermarks = scans.origin != Origin::Beginning;
    let within = |column, start| {
        if uses_watermarks {
            format!(
                "{} AND {column} <= {NOW} + 1",
                scans.start_bound(column, start)
            )
        } else {
            String::new()
        }
    };
    let becomes_due = within("run_at", Start::Due);
    let lease_expires = within("claim_expires_at", Start::Deadline);
    let expires = within("expires_at", Start::Expiry);
    let expiring =
        format!("{schema}.jobs WHERE {SAME_QUEUE_HASH} AND expires_at IS NOT NULL {expires}");
    let next_expiry = next_expiry(&expiring);
    let (group_times, min_wait) = match kind {
        QueueKind::Gated => gated(scans, &expiring),
        QueueKind::Plain => (
            format!("SELECT 0, true WHERE {}", has_groups(scans)),
            format!("CASE WHEN locked THEN {LOCKED_POLL_S} ELSE 0 END"),
        ),
    };
    let ready = scans.first(JobIndex::Ready, "run_at, last_error", "true", "1");
    let delayed = candidates::delayed(schema);
    let is_paused = is_paused(schema);
    let ready_expiring = candidates::first_ready_expiring(schema, "run_at, last_error");
    let delayed_expiring = candidates::delayed_unexpired(schema, NOW);
    // The watermark for due jobs doesn't cover those with an expiry.
    let is_soon = if uses_watermarks {
        format!("AND run_at <= {NOW} + 1")
    } else {
        String::new()
    };
    let text = format!(
        "WITH {watermarks} clock AS MATERIALIZED (
             SELECT {EXACT_CLOCK} AS now
         ),
         left_over AS (
             ({ready})
             UNION ALL
             ({ready_expiring})
         ),
         times (at, locked) AS (
             SELECT CASE WHEN last_error IS NULL THEN 0 ELSE run_at END::numeric, true FROM left_over
             UNION ALL
             (SELECT run_at, xmax <> 0 FROM {delayed} {becomes_due} ORDER BY run_at, priority, id LIMIT 1)
             UNION ALL
             -- A claim holds up to and including the second of its deadline.
             (SELECT claim_expires_at::numeric + 1, xmax <> 0 FROM {schema}.jobs
              WHERE {SAME_QUEUE_HASH} AND {NOT_PENDING} {lease_expires}
              ORDER BY claim_expires_at, id LIMIT 1)
             UNION ALL
             (SELECT run_at, xmax <> 0 FROM {delayed_expiring} {is_soon} ORDER BY run_at LIMIT 1)
             UNION ALL
             {group_times}
            UNION ALL
            SELECT now + 1, false FROM clock WHERE {uses_watermarks}
         ),
         expiry AS ({next_expiry})
         SELECT least(
             (SELECT min(greatest(at - now, {min_wait})) FROM times),
             (SELECT greatest(at - now, {LOCKED_POLL_S}) FROM expiry)
         )::float8 AS seconds
         FROM clock WHERE NOT {is_paused}"
    );
    Statement::reading(
        "reading the time of the next job",
        &scans.parameters("clock_offset, queue"),
        text,
    )
}

/// Returns SQL for a gated queue's additional wake-up times, and for the minimum wait in seconds
/// that its policy imposes. Job expiries are included because they may unblock a group.
fn gated(scans: Scans<'_>, expiring: &str) -> (String, String) {
    let schema = scans.schema;
    let opened = scans.first(JobIndex::Opened, "", "true", "1");
    let checks = scans.checks("due_at", SAME_QUEUE_HASH, "NULL", "1");
    let bookmark = bookmark(schema);
    let times = format!(
        "SELECT 0, true WHERE EXISTS ({opened})
        UNION ALL (SELECT due_at, true FROM ({checks}) AS checks LIMIT 1)
        UNION ALL (SELECT expires_at, true FROM {expiring} ORDER BY expires_at, id LIMIT 1)
        UNION ALL (SELECT next_claim_us / 1e6, false FROM {schema}.rated_groups WHERE {SAME_QUEUE_HASH}
            AND next_claim_us >= coalesce((SELECT rated_from FROM ({bookmark}) AS bookmark), {IMMEDIATELY}) ORDER BY next_claim_us LIMIT 1)"
    );
    let claims = claims(schema, "known");
    let wait_at_limit = POLICY_REREAD.as_secs_f64();
    // A rate limit also leaves ready jobs unclaimed. Only assume that they are locked once the rate
    // has allowed a claim for 0.1 seconds.
    let min_wait = format!(
        "coalesce((
            SELECT greatest(
                CASE WHEN claim_limit IS NOT NULL AND claim_limit <= cardinality({claims}) THEN {wait_at_limit} END,
                CASE WHEN rate IS NOT NULL AND next_claim_us / 1e6 > (SELECT now FROM clock) - 0.1
                    THEN greatest(0, least(next_claim_us / 1e6 - (SELECT now FROM clock), interval_us / 1e6)) END
            ) FROM (
                SELECT claim_limit, rate, interval_us, coalesce(bookmark.next_claim_us, policies.next_claim_us) AS next_claim_us,
                    CASE WHEN policy_xmin = policies.xmin THEN bookmark.jobs END AS known
                FROM {schema}.policies LEFT JOIN ({bookmark}) AS bookmark ON true WHERE policies.queue = $queue OFFSET 0
            ) AS policy
        ), CASE WHEN locked THEN {LOCKED_POLL_S} ELSE 0 END)"
    );
    (times, min_wait)
}

impl Postgres {
    pub(crate) async fn find_next_ready(&self, queue: &str) -> Result<Option<Duration>> {
        let inner = self.inner();
        let is_gated = inner.features.known_queues.is_gated(queue);
        let watermarks = self.watermarks_if_old_snapshot(queue);
        let statements = self.sql().claims.scanning_from(watermarks.as_deref());
        let next_ready = if is_gated {
            &statements.next_ready_gated
        } else {
            &statements.next_ready
        };
        let arguments = || match &watermarks {
            Some(watermarks) => watermarks.add_to(arguments![inner.arguments(); queue]),
            None => arguments![inner.arguments(); queue],
        };
        let rows = inner.run(Scope::AutoCommit, next_ready, arguments).await?;
        let seconds = rows.first().map_or(Ok(None), |row| get(row, "seconds"))?;
        Ok(seconds.map(|seconds| Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)))
    }
}
