//! The claim statements. The SQL of the two long ones is in `fast_path.sql` and `general.sql`.
//!
//! Each statement costs a round trip. A claim runs the matching ones in this order, until one
//! completes it:
//!
//! | Statement | Runs when |
//! |---|---|
//! | `shared_poll` | Several idle queues poll at the same moment. |
//! | `quiet` | Recent claims got fewer jobs than they asked for, and the queue isn't known to be gated. |
//! | `gated` | The queue is known to be gated. If leases or jobs have expired, `overdue_gated` cleans up and `gated` runs again. |
//! | `fast_path` | No statement above has completed the claim. |
//! | `overdue_plain` | `fast_path` took nothing, because a lease or 1 to 16 jobs have expired. It only cleans up. |
//! | `general` | `overdue_plain` has run, or `fast_path` may have left ready jobs. |
//! | `gated` | `fast_path` or `general` found the queue gated, or `general` found all its candidates locked. |
//!
//! The fast path exists because most queues have no delayed or expiring jobs, and skipping those
//! searches saves server time on every claim.

use alkstore::engine::{MAX_EXPIRED_PER_CLAIM, MAX_EXPIRED_PER_FULL_CLAIM};
use const_format::formatcp;

use super::ClaimStatus;
use super::candidates::{self, SPARE_CANDIDATES};
use crate::queue::end::{WAKES, expire, expired};
use crate::queue::policy::{has_groups, is_paused};
use crate::queue::row::{
    CLAIM_COLUMNS, JOB_EXPIRED_AT, LEASE_EXPIRED_AT, PENDING, READY, SAME_QUEUE_HASH,
};
use crate::queue::watermark::{JobIndex, Scans, Start};
use crate::sql::{NOW, READ_NOW, add_duration};
use crate::statement::Statement;
use crate::template::{parameters, template};

pub(super) const CLAIMING: &str = "claiming";

/// The parameters that the regular claims start with. `fast_path.sql` explains them.
pub(super) const PARAMETERS: &str = "clock_offset, queue, workers, totals, max_bytes, free_slots";

/// The parameters that [`claim_bounded`] uses.
pub(super) const GATED_PARAMETERS: &str =
    formatcp!("{PARAMETERS}, handled, starts, levels, saw_old_snapshot");

/// Matches policies that gate their queue, so that only `claim_bounded` may claim from it.
pub(super) const GATES: &str = "coalesce(claim_limit, interval_us, group_limit) IS NOT NULL";

/// The last element of `$totals`: the number of wanted jobs.
const WANTED: &str = "($totals::bigint[])[cardinality($totals)]";

fn lease_deadline() -> String {
    add_duration(&format!("(SELECT {NOW})"), "visibility_timeout_s")
}

/// Claims immediately ready jobs from the highest priority only, and returns the next [`ClaimStatus`].
pub(super) fn fast_path(scans: Scans<'_>) -> Statement {
    let schema = scans.schema;
    let first_ready = |columns, condition| scans.first(JobIndex::Ready, columns, condition, "1");
    let text = template!(
        "fast_path.sql",
        schema = schema,
        now = NOW,
        wanted = WANTED,
        watermark_ctes = scans.subqueries(),
        from_deadline = scans.start_bound("claim_expires_at", Start::Deadline),
        from_expiry = scans.start_bound("expires_at", Start::Expiry),
        same_queue_hash = SAME_QUEUE_HASH,
        gates = GATES,
        is_paused = is_paused(schema),
        has_groups = has_groups(scans),
        lease_expired_at = LEASE_EXPIRED_AT,
        job_expired_at = JOB_EXPIRED_AT,
        max_expired = MAX_EXPIRED_PER_FULL_CLAIM,
        has_delayed_or_expiring = candidates::has_delayed_or_expiring(scans),
        first_immediately_ready = first_ready("priority, run_at, id", "true"),
        first_of_lower_priority = first_ready("priority", "priority < (SELECT priority FROM top)"),
        is_immediately_ready = READY,
        is_ready = candidates::is_ready(),
        lease_deadline = lease_deadline(),
        claim_columns = CLAIM_COLUMNS,
        spare_candidates = SPARE_CANDIDATES,
        status_finished = ClaimStatus::Finished as i32,
        status_plain = ClaimStatus::Plain as i32,
        status_overdue = ClaimStatus::Overdue as i32,
        status_gated = ClaimStatus::Gated as i32,
    );
    let parameters = parameters(include_str!("fast_path.sql"), &scans.parameters(PARAMETERS));
    Statement::new(CLAIMING, &parameters, text).allow_reserved()
}

/// Claims from all pending indexes. If it finds too few jobs, it also moves expired jobs to `dead_jobs`.
pub(super) fn general(scans: Scans<'_>) -> Statement {
    let schema = scans.schema;
    let from_expiry = scans.start_bound("expires_at", Start::Expiry);
    let if_too_few = format!("{from_expiry} AND (SELECT count(*) FROM picked) < {WANTED}");
    let expired = expired(schema, "id", &if_too_few, MAX_EXPIRED_PER_CLAIM);
    let is_gated =
        format!("EXISTS (SELECT FROM {schema}.policies WHERE queue = $queue AND {GATES})");
    let text = template!(
        "general.sql",
        schema = schema,
        now = NOW,
        wanted = WANTED,
        clock_cte = READ_NOW,
        watermark_ctes = scans.subqueries(),
        candidates_ctes = candidates::candidates(scans, WANTED),
        expire_ctes = expire(schema, &expired, "true"),
        is_pending = PENDING,
        is_ready = candidates::is_ready(),
        is_paused = is_paused(schema),
        is_gated = is_gated,
        lease_deadline = lease_deadline(),
        claim_columns = CLAIM_COLUMNS,
        wakes = WAKES,
    );
    let parameters = parameters(include_str!("general.sql"), &scans.parameters(PARAMETERS));
    Statement::new(CLAIMING, &parameters, text).allow_reserved()
}

/// Claims from a gated queue by calling `claim_bounded`.
pub(super) fn gated(schema: &str) -> Statement {
    let claim = claim_bounded(schema, "$queue");
    let text =
        format!("SELECT {CLAIM_COLUMNS}, step, has_policy, is_limited FROM ({claim}) AS claimed");
    Statement::new(CLAIMING, GATED_PARAMETERS, text).allow_reserved()
}

/// Calls the SQL function with the arguments of [`gated`], except that `queue` replaces `$queue`.
pub(super) fn claim_bounded(schema: &str, queue: &str) -> String {
    // `fit_jobs` reads `free_slots` from a transaction-local setting, because `claim_bounded` has no
    // such parameter. Setting it inside an argument guarantees that this happens
    // before the call. `claim_bounded` skips `fit_jobs` if `max_bytes` is NULL.
    let max_bytes = format!(
        "CASE WHEN $free_slots::bigint IS NULL THEN $max_bytes::bigint
            WHEN set_config('alkstore.free_slots', $free_slots::text, true) IS NOT NULL
            THEN coalesce($max_bytes, {}) END",
        i64::MAX
    );
    format!(
        "SELECT (job).*, step, has_policy, is_limited
            FROM {schema}.claim_bounded($clock_offset, {queue}, $workers, $totals, {max_bytes}, $handled, $starts, $levels, $saw_old_snapshot)"
    )
}
