//! SQL fragments for the queue placeholders in `schema/functions/`.
//!
//! These become part of the stored function bodies, so changing one requires a migration.
//!
//! Write SQL in the function that uses it. Add a placeholder only for text that is repeated, or for
//! a rule or constant that the engine's Rust code also uses.

use super::check::{BLOCKED_CHECK, CLEANUP_CHECK, NEW_CHECK, NO_GROUP};
use super::claim::{ClaimStatus, candidates, expiring};
use super::watermark::{JobIndex, Origin, Scans, Start};
use super::workflow::{control, saga, suspensions};
use super::{end, errors, policy, row};
use crate::old_snapshot::{AGE, HOLDERS};
use crate::sql::replacing;
use crate::statement::number_parameters;

/// True if this transaction can defer unique job changes as notes. Applying them at commit requires
/// seeing the latest rows and having triggers enabled.
const TAKES_NOTES: &str = "current_setting('transaction_isolation') = 'read committed' \
    AND current_setting('session_replication_role') <> 'replica'";

/// Matches the open (pending or claimed) jobs of group `name`.
const IS_OPEN: &str = "queue = of_queue AND group_key = name AND joins_at IS NULL";

/// Matches the jobs of group `name` that were opened and not yet claimed. It is written so that
/// `jobs_opened` is the only index that applies.
const IS_OPENED: &str = "hashtextextended(coalesce(group_key, ''), hashtextextended(queue, 0))
                    = hashtextextended(name COLLATE \"C\", hashtextextended(of_queue COLLATE \"C\", 0))
                    AND num_nonnulls(turn) = 1 AND (queue, group_key) IS NOT DISTINCT FROM (of_queue, name)";

/// True if group `name` has a dead job, and null otherwise.
const HAS_DEAD_JOB: &str = "(
            SELECT true FROM {schema}.dead_jobs
            WHERE hashtextextended(queue, 0) = hashtextextended(of_queue COLLATE \"C\", 0)
                AND group_key = name AND queue IS NOT DISTINCT FROM of_queue LIMIT 1
        )";

/// True if a job is waiting in group `name`.
const HAS_WAITING_JOB: &str = "EXISTS (SELECT FROM {schema}.jobs \
    WHERE queue = of_queue AND group_key = name AND joins_at IS NOT NULL)";

/// The assignments that lease a pending, opened or waiting job, except for its worker.
const TO_CLAIMED: &str = "attempts = attempts + 1, stamp = {schema}.server_stamp(), turn = NULL, joins_at = NULL, claimed_at = now,
            claim_expires_at = now + least(visibility_timeout_s, 9223372036854775807 - greatest(now, 0))";

/// Returns the parts that the files in `schema/functions/` share with the engine's statements.
pub(crate) fn placeholders() -> Vec<(&'static str, String)> {
    let schema = "{schema}";
    let scans = Scans::new(schema, Origin::Variables);
    let from_start = Scans::new(schema, Origin::Beginning);
    let without_group = &format!("queue = of_queue AND group_key = {NO_GROUP}");
    let of_groups = format!(
        "{} AND num_nonnulls(fan_in, run_id) = 0",
        row::SAME_QUEUE_HASH
    );
    let status = |status: ClaimStatus| (status as i32).to_string();
    let parts: [(_, String); _] = [
        ("no_group", NO_GROUP.into()),
        ("new_check", NEW_CHECK.into()),
        ("blocked_check", BLOCKED_CHECK.into()),
        ("cleanup_check", CLEANUP_CHECK.into()),
        ("status_finished", status(ClaimStatus::Finished)),
        ("status_plain", status(ClaimStatus::Plain)),
        ("status_overdue", status(ClaimStatus::Overdue)),
        // The modes of `put_keyed` that apply a note.
        ("deferred_replace", "'noted replace'".into()),
        ("deferred_rerun", "'noted run'".into()),
        // The values of `lock_key`'s argument `waits`.
        ("wait", "true".into()),
        ("no_wait", "false".into()),
        ("rows_held", "NULL".into()),
        // Postgres can only release a transaction's locks early by rolling back a subtransaction.
        ("release_locks", "SQLSTATE 'AK001'".into()),
        ("waiting", row::WAITING.to_string()),
        ("opened", row::OPENED.to_string()),
        ("is_replaceable", row::REPLACEABLE.into()),
        ("to_pending", row::TO_PENDING.into()),
        ("immediately", row::IMMEDIATELY.into()),
        ("joins_at", row::JOINS_AT.into()),
        ("kept", row::KEPT.into()),
        ("next_run", row::NEXT_RUN.into()),
        ("replacing_next_run", replacing(row::NEXT_RUN)),
        ("replaced", row::REPLACED.into()),
        ("lease_is_valid", row::lease_is_valid("now")),
        (
            "purge_done",
            end::purge_done(schema, "of_queue", "now", "purges"),
        ),
        ("planner", "SET enable_seqscan = off SET jit = off".into()),
        ("generic_planner", "SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off".into()),
        ("awaits_members", row::AWAITS_MEMBERS.into()),
        ("takes_notes", TAKES_NOTES.into()),
        (
            "is_own_note",
            "writer = pg_current_xact_id_if_assigned()".into(),
        ),
        ("same_queue_hash", row::SAME_QUEUE_HASH.into()),
        ("bookmark", policy::bookmark(schema)),
        ("claims", policy::claims(schema, "claims")),
        ("has_groups", policy::has_groups(scans)),
        ("validate_starts", Scans::validation()),
        ("from_deadline", scans.start_bound("claim_expires_at", Start::Deadline)),
        ("from_expiry", scans.start_bound("expires_at", Start::Expiry)),
        ("due_checks", scans.checks("group_key", &of_groups, "now", "128")),
        ("first_other_check", scans.checks("", without_group, "NULL", "1")),
        ("other_checks", scans.checks("ctid", without_group, "NULL", "1024")),
        ("snapshot_age", format!("(SELECT {AGE} FROM {HOLDERS})")),
        ("is_open", IS_OPEN.into()),
        ("is_opened", IS_OPENED.into()),
        ("has_expiring", candidates::has_expiring(schema)),
        ("lease_is_fresh", row::lease_is_fresh("now")),
        ("leased_until", row::LEASED_UNTIL.into()),
        ("microsecond", "(date_part('epoch', clock_timestamp()) * 1000000)::bigint".into()),
        ("no_place", row::NO_PLACE.into()),
        ("due", candidates::due(scans)),
        ("candidates", candidates::candidates(scans, "search_limit")),
        ("search_ready_expiring", expiring::search_ready(schema)),
        ("search_delayed_expiring", expiring::search_delayed(schema)),
        ("first_ready", scans.first(JobIndex::Ready, "priority, run_at, id", "true", "search_limit")),
        ("first_opened", scans.first(JobIndex::Opened, "id, priority, opened_at, turn", "true", "search_limit")),
        ("first_ready_from_start", from_start.first(JobIndex::Ready, "id", "true", "search_limit")),
        ("first_opened_from_start", from_start.first(JobIndex::Opened, "id", "true", "search_limit")),
        ("has_dead_job", HAS_DEAD_JOB.into()),
        ("has_waiting_job", HAS_WAITING_JOB.into()),
        ("to_claimed", TO_CLAIMED.into()),
        ("queue_lock", "hashtextextended({name} || ' queue ' || of_queue, 0)".into()),
        ("cancel_requested_at", control::cancel_requested_at(schema)),
        ("has_no_signals", control::has_no_signals(schema)),
        ("trims_early_signals", "hashint8(workflow_id) & 63 = 0".into()),
        ("may_be_skipped", saga::may_be_skipped(schema)),
        ("is_owing", saga::IS_OWING.into()),
        ("owes_nothing", saga::OWES_NOTHING.into()),
        ("keep_cancelled", end::keep_cancelled(schema, "now")),
        ("errors_with_message", errors::append("message", "now")),
        ("replace_suspension", suspensions::replace_on_conflict()),
        ("is_ready_now", candidates::is_ready_at("now")),
        ("is_ready", candidates::is_ready()),
    ];
    parts.map(|(name, part)| (name, in_function(&part))).into()
}

/// Numbers a fragment's parameters for a function's body. A function that uses `$clock_offset` must
/// take it first, and one that uses `$queue` must take that second.
pub(super) fn in_function(fragment: &str) -> String {
    number_parameters("clock_offset, queue", fragment)
}
