//! A cheaper claim for a queue whose workers are keeping up.
//!
//! In a healthy queue, most claims find one job or none, and nearly all of their cost is setting up
//! searches that find nothing. So after a claim comes back short, the next one first checks whether
//! the queue is *quiet*:
//!
//! - All its ready jobs fit into this claim, so their order doesn't matter.
//! - It has no checks, opened jobs or jobs with an expiry.
//! - No job becomes due and no lease expires within a second.
//!
//! If so, the SQL function `claim_quiet` takes the ready jobs, and the worker needn't ask when the
//! next job is due. Otherwise the function changes nothing and the regular claim runs.

use std::time::Duration;

use alkstore::engine::Scope;
use alkstore::{Job, Result};

use super::statements::{CLAIMING, GATES};
use super::{CombinedClaim, candidates, claimed_jobs};
use crate::Postgres;
use crate::queue::functions::in_function;
use crate::queue::policy::{has_groups, is_paused};
use crate::queue::row::{CLAIM_COLUMNS, LEASE_EXPIRED_AT, SAME_QUEUE_HASH};
use crate::queue::watermark::{JobIndex, Origin, Scans, Start, Watermarks};
use crate::sql::{NOW, add_duration, get};
use crate::statement::{Statement, arguments};
use crate::template::fill;

/// With more jobs than this, the regular claim's setup cost is small per job.
const MAX_JOBS: i64 = 32;

/// How far ahead `claim_quiet` looks. This is also the shortest lease, so the leases that the claim
/// itself creates can't expire sooner.
pub(super) const LOOKAHEAD: Duration = Duration::from_secs(1);

/// The result of a claim that found the queue quiet.
pub(super) struct QuietClaim {
    pub(super) jobs: Vec<Job>,
    /// How long the worker can rely on wakes alone, counted from the start of the claim.
    pub(super) idle_time: Duration,
}

/// Returns the definition of `claim_quiet`, which still contains the schema's placeholders. Changing
/// it requires a migration.
pub(crate) fn function() -> String {
    let schema = "{schema}";
    let inspect = |origin| inspect(Scans::new(schema, origin));
    let parts = [
        ("inspect_from_start", inspect(Origin::Beginning)),
        ("inspect_from_watermarks", inspect(Origin::Variables)),
        ("validate_starts", Scans::validation()),
        ("is_paused", is_paused(schema)),
        ("is_ready", candidates::is_ready()),
        (
            "lease_deadline",
            add_duration("now", "visibility_timeout_s"),
        ),
    ];
    // The shared fragments compute these two values. The function has them in variables.
    let function = fill(include_str!("quiet.sql"), &parts)
        .replace(NOW, "now")
        .replace(SAME_QUEUE_HASH, "hashtextextended(queue, 0) = queue_hash");
    in_function(&function)
}

/// Selects the kind of policy and the ready jobs, or no row if the queue has other work.
fn inspect(scans: Scans<'_>) -> String {
    let schema = scans.schema;
    let jobs = format!("{schema}.jobs WHERE {SAME_QUEUE_HASH}");
    let delayed = candidates::delayed(schema);
    let is_ready = candidates::is_ready();
    let has_groups = has_groups(scans);
    let soon = format!("now + {}", LOOKAHEAD.as_secs());
    let from_due = scans.start_bound("run_at", Start::Due);
    let from_deadline = scans.start_bound("claim_expires_at", Start::Deadline);
    let from_expiry = scans.start_bound("expires_at", Start::Expiry);
    // A unique job needs the regular claim, which marks its key if it has to skip the job.
    let row = format!(
        "CASE WHEN queue = of_queue AND unique_key IS NULL AND {is_ready}
                AND octet_length(payload) <= max_job_bytes THEN ctid END"
    );
    let ready = scans.first(JobIndex::Ready, &row, "true", "max_jobs + 1");
    format!(
        "SELECT (
            SELECT CASE WHEN interval_us IS NOT NULL THEN 'rated' WHEN {GATES} THEN 'gated' ELSE 'plain' END
            FROM {schema}.policies WHERE queue = of_queue
        ), ARRAY({ready})
        WHERE NOT ({has_groups})
            AND NOT EXISTS (SELECT FROM {delayed} AND run_at <= {soon} {from_due})
            AND NOT EXISTS (SELECT FROM {jobs} AND {LEASE_EXPIRED_AT} {soon} {from_deadline})
            AND NOT EXISTS (SELECT FROM {jobs} AND expires_at IS NOT NULL {from_expiry})"
    )
}

pub(super) fn statement(scans: Scans<'_>) -> Statement {
    let schema = scans.schema;
    let watermarks = match scans.origin {
        Origin::Beginning => "NULL, NULL",
        _ => "$starts, $levels",
    };
    let text = format!(
        "SELECT {CLAIM_COLUMNS} FROM {schema}.claim_quiet({NOW}, $queue, $worker, $max_jobs, $max_job_bytes, $has_policy, {watermarks})"
    );
    let parameters = "clock_offset, queue, worker, max_jobs, max_job_bytes, has_policy";
    Statement::new(CLAIMING, &scans.parameters(parameters), text).allow_reserved()
}

impl Postgres {
    /// Claims for the first worker in `wanted`. Returns `None` if the queue isn't quiet, or if
    /// `has_policy` is wrong.
    pub(super) async fn claim_quiet(
        &self,
        wanted: &CombinedClaim<'_>,
        has_policy: bool,
        watermarks: Option<&Watermarks>,
    ) -> Result<Option<QuietClaim>> {
        let inner = self.inner();
        // These two limits keep the claim within `free_slots` and `max_bytes`.
        let max_jobs = wanted.totals[0]
            .min(wanted.free_slots.unwrap_or(MAX_JOBS))
            .min(MAX_JOBS);
        let max_job_bytes = wanted.max_bytes.unwrap_or(i64::MAX) / max_jobs.max(1);
        let arguments = || {
            let arguments = arguments![inner.arguments();
                queue = wanted.queue, worker = wanted.workers[0], max_jobs, max_job_bytes,
                has_policy];
            match watermarks {
                Some(watermarks) => watermarks.add_to(arguments),
                None => arguments,
            }
        };
        let statement = &self.sql().claims.scanning_from(watermarks).quiet;
        let rows = inner.run(Scope::AutoCommit, statement, arguments).await?;
        if let [row] = &rows[..]
            && get::<Option<String>>(row, "queue")?.is_none()
        {
            return Ok(None);
        }
        let mut jobs = claimed_jobs(&rows)?;
        for job in &mut jobs {
            job.has_policy = has_policy;
        }
        // A rollback sends no wake, so a skipped job needs the polling in `next_ready`.
        let has_skipped = jobs.len() < rows.len();
        let idle_time = if has_skipped {
            Duration::ZERO
        } else {
            LOOKAHEAD
        };
        Ok(Some(QuietClaim { jobs, idle_time }))
    }
}
