//! Statements for sagas. Most of the logic is in `schema/functions/sagas.sql`.

use alkstore::engine::{Rollback, RunFilter};
use alkstore::{Result, Step};
use const_format::formatcp;
use sqlx::postgres::PgRow;

use crate::Postgres;
use crate::queue::wake::waking;
use crate::sql::{MAX, NOW, get, set_lock_timeout};
use crate::stamp::claim_count_after_children;
use crate::statement::{Scope, Statement, arguments};

const ROLLING_BACK: &str = "rolling back a workflow";
const FINDING: &str = "finding a workflow";

/// The start of a saga's header, up to the part that all states which owe have in common.
const OWES_HEADER: &str = "'\"alkstore-saga\":\"' || run_id || '/owes'";

/// Matches jobs that owe and aren't in doubt.
pub(in crate::queue) const IS_OWING: &str = formatcp!("strpos(headers, {OWES_HEADER} || '\"') > 0");

/// Matches live or dead jobs that may be deleted. It only reads the job's own row, so Postgres checks it
/// again after waiting for a transaction that adds a compensation.
pub(in crate::queue) const OWES_NOTHING: &str =
    formatcp!("((strpos(headers, {OWES_HEADER}) > 0) IS NOT TRUE)");

/// Matches compensations, and their death notices, which have a copy of the header.
pub(in crate::queue) const HAS_COMPENSATES_HEADER: &str =
    "strpos(headers, '\"alkstore-compensates\":') > 0";

/// Matches jobs other than a compensation whose turn hasn't come at `now`. Deleting that would release the next one.
///
/// A follow-up stays parked until its queue's next claim, which may never come. So we look at its members.
pub(in crate::queue) fn may_be_skipped(schema: &str) -> String {
    format!(
        "(CASE WHEN member_of IS NOT NULL AND attempts + released = 0 AND {HAS_COMPENSATES_HEADER}
            THEN run_at > now OR {schema}.has_member(fan_in) OR {schema}.after_leases(fan_in) > now END IS NOT TRUE)"
    )
}

#[derive(Debug)]
pub(super) struct Sagas {
    pub(super) save: Statement,
    outline: Statement,
    begun_members: Statement,
    cut_off_members: Statement,
    requested: Statement,
    last_with_key: Statement,
    latest_kept: Statement,
    lock: Statement,
    roll_back: Statement,
    drop_rerun: Statement,
}

impl Sagas {
    pub(super) fn new(schema: &str, channel: &str) -> Self {
        let count =
            claim_count_after_children(schema, "$kind::text = 'pivot' AND $value::bytea IS NULL");
        let save = format!(
            "SELECT state, NULL::bytea AS result, {MAX} AS until
            FROM {schema}.save_saga_step({NOW}, $queue, $id, {count}, $number, $name, $kind, $value, $headers) AS state"
        );
        let outline = format!(
            "SELECT *, NULL::bigint AS suspended_at FROM {schema}.steps
            WHERE run_id = $run_id AND kind IN ('join', 'compensation', 'pivot', 'cancelled') ORDER BY number"
        );
        let begun_members = format!(
            "SELECT id FROM {schema}.jobs WHERE member_of = $fan_in AND has_begun ORDER BY id + 0"
        );
        let cut_off_members = format!(
            "SELECT job AS id FROM {schema}.ended_members
            WHERE fan_in = $fan_in AND CASE WHEN how <> 'done' THEN convert_from(output, 'UTF8')::bigint END >= {NOW}"
        );
        let requested =
            format!("SELECT $run_id::bigint AS id WHERE {schema}.lock_if_requested($run_id)");
        let last_with_key =
            format!("SELECT id FROM {schema}.last_with_key($queue, $ids, $in_tx) AS id");
        let roll_back = format!(
            "SELECT {} FROM {schema}.roll_back_run({NOW}, $job, $headers, $compensations, $joins, $requeued_children, $cancels)",
            waking(channel, "true")
        );
        let drop_rerun = format!(
            "SELECT FROM {schema}.drop_rerun(CASE WHEN {} THEN $queue END, $key)",
            set_lock_timeout()
        );
        Self {
            save: Statement::new(
                "saving a step",
                "clock_offset, queue, id, claims, number, name, kind, value, headers",
                save,
            )
            .outliving_pool(),
            outline: Statement::reading("reading steps", "run_id", outline).replanned(),
            begun_members: Statement::reading(FINDING, "fan_in", begun_members).replanned(),
            cut_off_members: Statement::reading(FINDING, "clock_offset, fan_in", cut_off_members)
                .replanned(),
            requested: Statement::new(FINDING, "run_id", requested),
            last_with_key: Statement::new(FINDING, "queue, ids, in_tx", last_with_key),
            latest_kept: Statement::reading(
                FINDING,
                "clock_offset, queue, key",
                latest_kept(schema, ""),
            ),
            lock: Statement::new(
                ROLLING_BACK,
                "queue, id",
                format!("SELECT FROM {schema}.lock_run($queue, $id)"),
            ),
            roll_back: Statement::new(
                ROLLING_BACK,
                "clock_offset, job, headers, compensations, joins, requeued_children, cancels, wakes",
                roll_back,
            ),
            drop_rerun: Statement::waiting("requesting a cancellation", "queue, key", drop_rerun),
        }
    }
}

/// Selects the highest id among the kept jobs of `$queue` that have `$key` and match `more`.
pub(super) fn latest_kept(schema: &str, more: &str) -> String {
    format!(
        "SELECT id FROM {schema}.done_jobs
        WHERE hashtextextended(unique_key, hashtextextended(queue, 0))
                = hashtextextended($key::text COLLATE \"C\", hashtextextended($queue::text COLLATE \"C\", 0))
            AND num_nonnulls(unique_key) = 1 AND (queue = $queue AND unique_key = $key AND kept_until > {NOW}) IS TRUE {more}
        ORDER BY id + 0 DESC LIMIT 1"
    )
}

impl Postgres {
    fn sagas(&self) -> &Sagas {
        &self.sql().workflows.sagas
    }

    pub(in crate::queue) async fn read_outline(
        &self,
        scope: Scope<'_>,
        run_id: i64,
    ) -> Result<Vec<Step>> {
        let outline = &self.sagas().outline;
        self.inner()
            .read(scope, outline, || arguments![run_id], super::step)
            .await
    }

    pub(in crate::queue) async fn find_workflows(
        &self,
        scope: Scope<'_>,
        filter: RunFilter<'_>,
    ) -> Result<Vec<i64>> {
        let inner = self.inner();
        let find = match filter {
            RunFilter::BegunMembers { .. } => &self.sagas().begun_members,
            RunFilter::CutOffMembers { .. } => &self.sagas().cut_off_members,
            RunFilter::Requested { .. } => &self.sagas().requested,
            RunFilter::LastWithKey { .. } => &self.sagas().last_with_key,
            RunFilter::LatestKept { .. } => &self.sagas().latest_kept,
        };
        let in_tx = !matches!(scope, Scope::AutoCommit);
        let arguments = || match filter {
            RunFilter::BegunMembers { fan_in } => arguments![fan_in],
            RunFilter::CutOffMembers { fan_in } => arguments![inner.arguments(); fan_in],
            RunFilter::Requested { run_id } => arguments![run_id],
            RunFilter::LastWithKey { queue, ids } => arguments![queue, ids, in_tx],
            RunFilter::LatestKept { queue, key } => arguments![inner.arguments(); queue, key],
        };
        inner
            .read(scope, find, arguments, |row: &PgRow| get(row, "id"))
            .await
    }

    pub(in crate::queue) async fn lock_workflow(
        &self,
        scope: Scope<'_>,
        queue: &str,
        id: i64,
    ) -> Result<()> {
        let lock = &self.sagas().lock;
        self.inner()
            .run(scope, lock, || arguments![queue, id])
            .await
            .map(drop)
    }

    pub(in crate::queue) async fn roll_back_workflow(
        &self,
        scope: Scope<'_>,
        rollback: &Rollback<'_>,
    ) -> Result<()> {
        let arguments = || {
            arguments![self.inner().arguments();
                job = rollback.job, headers = rollback.headers,
                compensations = rollback.compensations, joins = rollback.joins,
                requeued_children = rollback.requeued_children, cancels = rollback.cancels]
        };
        let roll_back = &self.sagas().roll_back;
        self.run_waking(scope, roll_back, &[rollback.queue], arguments)
            .await
            .map(drop)
    }

    pub(in crate::queue) async fn delete_rerun(
        &self,
        scope: Scope<'_>,
        queue: &str,
        key: &str,
    ) -> Result<()> {
        let delete = &self.sagas().drop_rerun;
        self.inner()
            .run(scope, delete, || arguments![queue, key])
            .await
            .map(drop)
    }
}
