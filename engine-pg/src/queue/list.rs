//! Finding, listing and counting jobs.
//!
//! Lists use keyset pagination over an index. In each list statement, `($first, $second, $id)` is the
//! exclusive cursor, and a page is limited to `$limit` jobs and `$bytes` bytes.

mod count;
mod unblocked;

use alkstore::engine::Scope::AutoCommit;
use alkstore::engine::{JobList, JobPosition, PolicyList};
use alkstore::{Error, Job, JobState, Result};
use sqlx::postgres::PgRow;

use super::row::{
    CLAIMED, CLAIMED_FOREVER, DEAD, DELAYED, DONE, IN_QUEUE, LIVE, NOT_PENDING, OPENED, PENDING,
    READY, SAME_QUEUE_HASH, WAITING, any_job, is_plain_requeue, job, job_with_origin,
};
use crate::Postgres;
use crate::sql::{MAX, NOW, within_bytes};
use crate::statement::{Scope, Statement, arguments, reborrow};

/// The [`Job::page_bytes`] of a live or a dead job.
pub(super) const SIZE: &str = "octet_length(payload) + coalesce(octet_length(last_error), 0)";

#[derive(Debug)]
pub(super) struct Lists {
    find: Statement,
    find_by_function: Statement,
    due_follow_up: Statement,
    pub(super) apply_replacements: Statement,
    pub(super) find_unique: Statement,
    pub(super) live: Statement,
    pub(super) ended: Statement,
    ready: Statement,
    delayed: Statement,
    expiring: Statement,
    processing: Statement,
    opened: Statement,
    waiting: Statement,
    dead: Statement,
    newest_dead: Statement,
    done: Statement,
    cancelled: Statement,
    /// These two list the jobs of all queues, for exports.
    all_live: Statement,
    all_dead: Statement,
    counts: count::Counts,
}

impl Lists {
    pub(super) fn new(schema: &str) -> Self {
        // Ordering a range favours the primary key over another index that merely contains `id`.
        let find = |[live, dead, done]: [String; 3]| {
            format!(
                "SELECT {DONE} FROM (SELECT * FROM {done} WHERE id BETWEEN $id AND $id ORDER BY id LIMIT 1) AS by_id
                WHERE queue = $queue AND kept_until > {NOW}
                UNION ALL SELECT {LIVE}, NULL, NULL, NULL, NULL FROM {live} WHERE id = $id AND queue = $queue
                UNION ALL SELECT {DEAD}, NULL, NULL, NULL, NULL FROM {dead} WHERE id = $id AND queue = $queue"
            )
        };
        let found = find(
            ["live", "dead", "done"].map(|job| format!("(SELECT ({job}).* FROM found) AS job")),
        );
        // Mention the tables so that changing their columns invalidates the cached plan.
        let find_by_function = format!(
            "WITH found AS MATERIALIZED (
                SELECT * FROM {schema}.find_job($id)
                WHERE NOT EXISTS (SELECT FROM {schema}.jobs, {schema}.dead_jobs, {schema}.done_jobs WHERE false)
            ) {found}"
        );
        let find =
            find(["jobs", "dead_jobs", "done_jobs"].map(|table| format!("{schema}.{table}")));
        let ended = format!(
            "SELECT job FROM unnest($ids::bigint[]) AS job
            WHERE (SELECT queue = $queue AND coalesce(expires_at > {NOW}, true) FROM {schema}.jobs WHERE id = job) IS NOT TRUE"
        );
        let key = format!("SELECT {schema}.find_key($queue, $key) AS job");
        let live = format!("SELECT {LIVE} FROM {schema}.jobs WHERE {IN_QUEUE}");
        let ready = [
            format!("{live} AND {READY} AND priority = ~$first AND (run_at, id) > ($second, $id)"),
            format!("{live} AND {READY} AND priority < ~$first"),
        ];
        let delayed =
            format!("{live} AND {DELAYED} AND (run_at, priority, id) > ($first, $second, $id)");
        let expiring = format!(
            "{live} AND {PENDING} AND expires_at IS NOT NULL AND (expires_at, id) > ($second, $id)"
        );
        let by_deadline =
            |jobs| format!("{live} AND {jobs} AND (claim_expires_at, id) > ($second, $id)");
        // The scan starts at the row comparison, so that must skip the parked jobs too.
        let after_parked = format!(
            "greatest($second, {WAITING} + 1), CASE WHEN $second > {WAITING} THEN $id ELSE -{MAX} END"
        );
        let processing = [
            by_deadline(CLAIMED),
            format!("{live} AND {CLAIMED_FOREVER} AND (claim_expires_at, id) > ({after_parked})"),
        ];
        // With `=` instead of `<=`, the planner could scan the primary key to get this order.
        let parked = by_deadline("claim_expires_at <= $second");
        let follow_ups = format!(
            "SELECT id FROM ({}) AS due WHERE is_pending",
            unblocked::follow_ups(schema, "$queue")
        );
        let waiting = format!("{parked} AND id NOT IN ({follow_ups})");
        let opened = [
            format!(
                "SELECT * FROM ({parked} ORDER BY claim_expires_at, id LIMIT $limit) AS opened"
            ),
            format!(
                "SELECT {LIVE} FROM {schema}.jobs WHERE id = ANY (ARRAY({follow_ups} AND id > $id))"
            ),
        ];
        let dead = format!("SELECT {DEAD} FROM {schema}.dead_jobs WHERE");
        // This avoids `=` for the same reason as `parked`.
        let dead_in_queue = format!("{dead} (queue, id) > ($queue, $id) AND queue <= $queue");
        let newest_dead = format!("{dead} (queue, id) < ($queue, $id) AND queue >= $queue");
        let kept = format!(
            "SELECT {DONE} FROM {schema}.done_jobs WHERE (kept_until, id) < (~$second, ~$id) AND kept_until > {NOW}"
        );
        let done = format!("{kept} AND queue = $queue AND is_cancelled IS NOT TRUE");
        let cancelled = format!(
            "{kept} AND {SAME_QUEUE_HASH} AND queue IS NOT DISTINCT FROM $queue AND is_cancelled"
        );
        let done_size = format!("{SIZE} + coalesce(octet_length(output), 0)");
        let is_plain_requeue = is_plain_requeue(schema);
        let all = |columns, table| {
            format!("SELECT {columns}, {is_plain_requeue} FROM {schema}.{table} WHERE id > $id")
        };
        Self {
            find: Statement::reading("reading a job", "clock_offset, id, queue", find),
            find_by_function: Statement::reading(
                "reading a job",
                "clock_offset, id, queue",
                find_by_function,
            )
            .with_any_planner(),
            due_follow_up: Statement::reading(
                "reading a job",
                "clock_offset, id",
                unblocked::follow_up(schema),
            )
            .replanned(),
            apply_replacements: Statement::new(
                "reading jobs",
                "",
                format!("SELECT FROM {schema}.apply_notes(true)"),
            ),
            find_unique: Statement::reading("reading a unique key", "queue, key", key)
                .with_any_planner(),
            live: Statement::reading("reading jobs", "after, queue, limit", live_by_id(schema))
                .replanned(),
            ended: Statement::reading("reading jobs", "clock_offset, queue, ids", ended),
            ready: page(&ready, "priority DESC, run_at, id", SIZE),
            delayed: page(&[delayed], "run_at, priority, id", SIZE),
            expiring: page(&[expiring], "expires_at, id", SIZE),
            processing: page(&processing, "claim_expires_at, id", SIZE),
            opened: page(&opened, "id", SIZE),
            waiting: page(&[waiting], "claim_expires_at, id", SIZE),
            dead: page(&[dead_in_queue], "queue, id", SIZE),
            newest_dead: page(&[newest_dead], "queue DESC, id DESC", SIZE),
            done: page(&[done], "kept_until DESC, id DESC", &done_size),
            cancelled: page(&[cancelled], "kept_until DESC, id DESC", SIZE),
            all_live: page(&[all(LIVE, "jobs")], "id", SIZE),
            all_dead: page(&[all(DEAD, "dead_jobs")], "id", SIZE),
            counts: count::Counts::new(schema),
        }
    }
}

/// Selects up to `$limit` live jobs of `$queue` with ids above `$after`. Only the primary key has that
/// order, but it covers all queues, so we sort the ids from the queue's other indexes.
fn live_by_id(schema: &str) -> String {
    let ids = [READY, DELAYED, "expires_at IS NOT NULL", NOT_PENDING].map(|jobs| {
        format!("SELECT id + 0 FROM {schema}.jobs WHERE {IN_QUEUE} AND {jobs} AND id + 0 > $after")
    });
    format!(
        "SELECT {LIVE} FROM {schema}.jobs WHERE id = ANY (ARRAY({} ORDER BY 1 LIMIT $limit)) ORDER BY id",
        ids.join(" UNION ")
    )
}

/// Selects one page of jobs from the union of the index `ranges`.
fn page(ranges: &[String], order: &str, size: &str) -> Statement {
    let first = |jobs: &String| format!("({jobs} ORDER BY {order} LIMIT $limit)");
    let jobs = match ranges {
        [jobs] => first(jobs),
        _ => first(&Vec::from_iter(ranges.iter().map(first)).join(" UNION ALL ")),
    };
    Statement::reading(
        "listing jobs",
        "clock_offset, queue, first, second, id, limit, bytes",
        within_bytes(&jobs, order, size, "$bytes"),
    )
}

/// A request for one page of a list.
#[derive(Clone, Copy)]
pub(crate) struct Page<'q> {
    pub(crate) queue: &'q str,
    pub(crate) after: JobPosition,
    pub(crate) limit: i64,
    pub(crate) bytes: i64,
}

impl Postgres {
    pub(super) async fn read_job(
        &self,
        mut scope: Scope<'_>,
        queue: &str,
        id: i64,
    ) -> Result<Option<Job>> {
        let inner = self.inner();
        let lists = &self.sql().lists;
        let find = if inner.has_application_planner(&scope) {
            &lists.find_by_function
        } else {
            &lists.find
        };
        let by_id = || arguments![inner.arguments(); id];
        let found = inner.read(
            reborrow(&mut scope),
            find,
            || by_id().add("queue", queue),
            any_job,
        );
        let mut found = found.await?.into_iter().next();
        if let Some(job) = &mut found
            && job.state == JobState::Waiting
            && job.group.is_none()
            && inner
                .returns_row(scope, &lists.due_follow_up, by_id)
                .await?
        {
            job.state = JobState::Pending;
        }
        Ok(found)
    }

    pub(crate) async fn read_list(&self, list: JobList, page: Page<'_>) -> Result<Vec<Job>> {
        let lists = &self.sql().lists;
        let list = match list {
            JobList::Ready => &lists.ready,
            JobList::Delayed => &lists.delayed,
            JobList::Expiring => &lists.expiring,
            JobList::Processing => &lists.processing,
            JobList::Dead => &lists.dead,
        };
        self.read_job_page(list, page, job).await
    }

    pub(crate) async fn read_newest_dead(&self, page: Page<'_>) -> Result<Vec<Job>> {
        self.read_job_page(&self.sql().lists.newest_dead, page, job)
            .await
    }

    pub(crate) async fn read_policy_list(
        &self,
        list: PolicyList,
        page: Page<'_>,
    ) -> Result<Vec<Job>> {
        let lists = &self.sql().lists;
        let [_, _, id] = page.after;
        let parked = |list, state| {
            let after = [0, state, id];
            self.read_job_page(list, Page { after, ..page }, job)
        };
        match list {
            PolicyList::Opened => {
                let mut jobs = parked(&lists.opened, OPENED).await?;
                // The due follow-ups among them are still stored as waiting.
                for job in &mut jobs {
                    job.state = JobState::Pending;
                }
                Ok(jobs)
            }
            PolicyList::Waiting => parked(&lists.waiting, WAITING).await,
            PolicyList::Done => self.read_job_page(&lists.done, page, any_job).await,
            PolicyList::Cancelled => self.read_job_page(&lists.cancelled, page, any_job).await,
            other => Err(Error::unsupported(
                "this release lacks the list",
                format!("{other:?}"),
            )),
        }
    }

    pub(crate) async fn all_jobs(
        &self,
        wants_dead: bool,
        after: i64,
        limit: i64,
        bytes: i64,
    ) -> Result<Vec<Job>> {
        let lists = &self.sql().lists;
        let all = if wants_dead {
            &lists.all_dead
        } else {
            &lists.all_live
        };
        let page = Page {
            queue: "",
            after: [0, 0, after],
            limit,
            bytes,
        };
        self.read_job_page(all, page, job_with_origin).await
    }

    async fn read_job_page(
        &self,
        list: &Statement,
        page: Page<'_>,
        read: fn(&PgRow) -> Result<Job>,
    ) -> Result<Vec<Job>> {
        let Page {
            queue,
            after: [first, second, id],
            limit,
            bytes,
        } = page;
        let arguments =
            || arguments![self.inner().arguments(); queue, first, second, id, limit, bytes];
        self.inner().read(AutoCommit, list, arguments, read).await
    }
}
