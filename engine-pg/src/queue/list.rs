//! Lists and numbers of jobs, and dead jobs that are taken out.

use alkstore::engine::{JobCounts, JobList, JobPosition, Topic};
use alkstore::{Job, Result};
use sqlx::postgres::PgRow;

use super::job::{DEAD, LIVE, OPENED, WAITING, job};
use super::{IN_QUEUE, candidates};
use crate::Postgres;
use crate::notify::wake_deferred;
use crate::sql::{NOW, get, within_bytes};
use crate::statement::{Arguments, Scope, Statement};

const LISTING: &str = "listing jobs";
/// Maximum number of priorities whose first job is considered for the oldest one.
const MAX_PRIORITIES: i64 = 100;

/// The statements of lists.
#[derive(Debug)]
pub(crate) struct Lists {
    ready: Statement,
    delayed: Statement,
    expiring: Statement,
    processing: Statement,
    dead: Statement,
    take_dead: Statement,
    count: Statement,
    queues: Statement,
    export: Statement,
    export_dead: Statement,
}

impl Lists {
    pub(crate) fn new(schema: &str) -> Self {
        let (ready, delayed) = (candidates::ready(schema), candidates::delayed(schema));
        // The jobs `$2` of one queue, after the position `$3`, `$4`, `$5`.
        let after = |jobs: &str, position: &str, arguments: &str| {
            format!(
                "SELECT {LIVE} FROM {jobs} AND queue = $2 AND ({position}) > ({arguments})
                 ORDER BY {position} LIMIT $1"
            )
        };
        let live = |condition| format!("{schema}.jobs WHERE {IN_QUEUE} AND {condition}");
        let ready = format!(
            "SELECT * FROM (
                 (SELECT {LIVE} FROM {ready} AND queue = $2 AND priority = $3
                      AND (run_at, id) > ($4, $5)
                  ORDER BY run_at, id LIMIT $1)
                 UNION ALL
                 (SELECT {LIVE} FROM {ready} AND queue = $2 AND priority < $3
                  ORDER BY priority DESC, run_at, id LIMIT $1)
             ) AS pending ORDER BY priority DESC, run_at, id LIMIT $1"
        );
        let expiring = live("expires_at IS NOT NULL AND claim_expires_at IS NULL");
        // Parked jobs lie between the two ranges.
        let [processing, endless] = [format!("< {OPENED}"), format!("> {WAITING}")].map(|range| {
            let jobs = format!("{schema}.jobs WHERE {IN_QUEUE} AND claim_expires_at {range}");
            after(&jobs, "claim_expires_at, id", "$3, $4")
        });
        let dead = format!(
            "SELECT {DEAD} FROM {schema}.dead_jobs WHERE queue = $2 AND id > $3
             ORDER BY id LIMIT $1"
        );
        Self {
            ready: page(&ready, "priority DESC, run_at, id", "$6"),
            delayed: page(
                &after(&delayed, "run_at, priority, id", "$3, $4, $5"),
                "run_at, priority, id",
                "$6",
            ),
            expiring: page(
                &after(&expiring, "expires_at, id", "$3, $4"),
                "expires_at, id",
                "$5",
            ),
            processing: page(
                &format!(
                    "({processing}) UNION ALL ({endless}) ORDER BY claim_expires_at, id LIMIT $1"
                ),
                "claim_expires_at, id",
                "$5",
            ),
            dead: page(&dead, "id", "$4"),
            take_dead: take_dead(schema),
            count: count(schema),
            queues: queues(schema),
            export: export(&format!("{schema}.jobs"), LIVE),
            export_dead: export(&format!("{schema}.dead_jobs"), DEAD),
        }
    }
}

/// Deletes the dead jobs `$2` of the queue `$1` and returns them. Frees the keys that they
/// still take after their end.
fn take_dead(schema: &str) -> Statement {
    let text = format!(
        "WITH taken AS (
             DELETE FROM {schema}.dead_jobs WHERE id = ANY ($2) AND queue = $1 RETURNING *
         ),
         freed AS (
             DELETE FROM {schema}.unique_keys WHERE queue = $1 AND free_at IS NOT NULL
                 AND key = ANY (ARRAY(SELECT unique_key FROM taken WHERE unique_key IS NOT NULL))
                 AND job = ANY (ARRAY(SELECT id FROM taken))
         )
         SELECT {DEAD} FROM taken ORDER BY id"
    );
    Statement::new("deleting dead jobs", text)
}

/// Counts the jobs of the queues `$2`, each kind up to `$3`.
///
/// Two queues can share a hash, and then their numbers. To compare the names too, the server would choose a
/// plan that reads all jobs.
fn count(schema: &str) -> Statement {
    let pending = "claim_expires_at IS NULL AND expires_at IS NULL AND run_at";
    let near = "hashtextextended(queue, 0) = hash";
    let up_to =
        |from: String| format!("(SELECT count(*) FROM (SELECT FROM {from} LIMIT $3) AS kind)");
    let jobs = |condition: String| up_to(format!("{schema}.jobs WHERE {near} AND {condition}"));
    let ready = jobs(format!("{pending} <= created_at"));
    let due = jobs(format!("{pending} > created_at AND run_at <= now"));
    let delayed = jobs(format!("{pending} > created_at AND run_at > now"));
    let lapsed = jobs("claim_expires_at < now".to_owned());
    let (processing, endless) = (
        jobs(format!(
            "claim_expires_at >= now AND claim_expires_at < {OPENED}"
        )),
        jobs(format!("claim_expires_at > {WAITING}")),
    );
    let dead = up_to(format!("{schema}.dead_jobs WHERE queue = given.queue"));
    let first = |condition: &str| {
        format!(
            "SELECT priority, run_at FROM {schema}.jobs WHERE {near} AND {pending} <= created_at
             {condition} ORDER BY priority DESC, run_at, id LIMIT 1"
        )
    };
    let (top, below) = (first(""), first("AND priority < tops.priority"));
    let text = format!(
        "SELECT {ready} + {due} + expiring.ready AS ready, {delayed} + expiring.delayed AS delayed,
             least({processing} + {endless}, $3) AS processing, {lapsed} AS lapsed, {dead} AS dead,
             now, least(now, expiring.oldest, (
                 SELECT run_at FROM {schema}.jobs
                 WHERE {near} AND {pending} > created_at AND run_at <= now
                 ORDER BY run_at, priority, id LIMIT 1
             ), (
                 WITH RECURSIVE tops AS (
                     ({top})
                     UNION ALL
                     SELECT next.* FROM tops CROSS JOIN LATERAL ({below}) AS next
                 )
                 SELECT min(run_at) FROM (SELECT run_at FROM tops LIMIT {MAX_PRIORITIES}) AS first
             )) AS oldest,
             EXISTS (SELECT FROM {schema}.paused_queues WHERE queue = given.queue) AS is_paused
         FROM unnest($2::text[]) WITH ORDINALITY AS given (queue, ordinal)
         CROSS JOIN LATERAL (
             SELECT hashtextextended(given.queue COLLATE \"C\", 0) AS hash, {NOW} AS now
         ) AS clock
         CROSS JOIN LATERAL (
             SELECT count(*) FILTER (WHERE run_at <= now OR run_at <= created_at) AS ready,
                 count(*) FILTER (WHERE run_at > now AND run_at > created_at) AS delayed,
                 min(run_at) FILTER (WHERE run_at <= now) AS oldest
             FROM (
                 SELECT run_at, created_at, claim_expires_at FROM {schema}.jobs
                 WHERE {near} AND expires_at IS NOT NULL AND expires_at > now LIMIT $3
             ) AS first WHERE claim_expires_at IS NULL
         ) AS expiring
         ORDER BY ordinal"
    );
    Statement::reading("counting jobs", text)
}

/// Returns the names of up to `$1` queues that have jobs, a policy or a pause. The indexes of live jobs begin with the
/// hash of the queue, so each step finds the next hash.
fn queues(schema: &str) -> Statement {
    let hash = "hashtextextended(queue, 0)";
    let walk = |name: &str, condition: &str| {
        let next = |after: &str| {
            format!(
                "SELECT {hash} AS hash, queue FROM {schema}.jobs WHERE {condition} {after}
                 ORDER BY {hash} LIMIT 1"
            )
        };
        let (first, later) = (next(""), next(&format!("AND {hash} > {name}.hash")));
        format!(
            "{name} AS (
                 ({first})
                 UNION ALL
                 SELECT next.* FROM {name} CROSS JOIN LATERAL ({later}) AS next
             )"
        )
    };
    let pending = "claim_expires_at IS NULL AND expires_at IS NULL AND run_at";
    let ready = walk("ready", &format!("{pending} <= created_at"));
    let delayed = walk("delayed", &format!("{pending} > created_at"));
    let expiring = walk("expiring", "expires_at IS NOT NULL");
    let claimed = walk("claimed", "claim_expires_at IS NOT NULL");
    let next_dead = |after: &str| {
        format!("SELECT queue FROM {schema}.dead_jobs {after} ORDER BY queue, id LIMIT 1")
    };
    let (first_dead, later_dead) = (next_dead(""), next_dead("WHERE queue > dead.queue"));
    let text = format!(
        "WITH RECURSIVE {ready}, {delayed}, {expiring}, {claimed},
         dead AS (
             ({first_dead})
             UNION ALL
             SELECT next.* FROM dead CROSS JOIN LATERAL ({later_dead}) AS next
        ), done AS (
            SELECT min(queue) AS queue FROM {schema}.done_jobs
            UNION ALL
            SELECT (SELECT min(queue) FROM {schema}.done_jobs WHERE queue > done.queue) FROM done WHERE queue IS NOT NULL
        )
         SELECT queue FROM (
             (SELECT queue FROM ready LIMIT $1)
             UNION (SELECT queue FROM delayed LIMIT $1)
             UNION (SELECT queue FROM expiring LIMIT $1)
             UNION (SELECT queue FROM claimed LIMIT $1)
             UNION (SELECT queue FROM done WHERE queue IS NOT NULL LIMIT $1)
            UNION (SELECT queue FROM {schema}.policies LIMIT $1)
            UNION (SELECT queue FROM dead LIMIT $1)
             UNION (SELECT queue FROM {schema}.paused_queues LIMIT $1)
         ) AS names LIMIT $1"
    );
    Statement::reading("listing queues", text)
}

/// Returns up to `$2` jobs of all queues with ids greater than `$1`, up to the job that reaches `$3` bytes.
fn export(table: &str, columns: &str) -> Statement {
    let jobs = format!("SELECT {columns} FROM {table} WHERE id > $1 ORDER BY id LIMIT $2");
    page(&jobs, "id", "$3")
}

/// Returns `jobs` up to the one at which [`Job::page_bytes`] reaches `bytes`.
pub(super) fn page(jobs: &str, order: &str, bytes: &str) -> Statement {
    let size = "octet_length(payload) + coalesce(octet_length(last_error), 0)";
    Statement::reading(LISTING, within_bytes(jobs, order, size, bytes))
}

impl Postgres {
    pub(crate) async fn all_jobs(
        &self,
        dead: bool,
        after: i64,
        limit: i64,
        bytes: i64,
    ) -> Result<Vec<Job>> {
        let (inner, lists) = (self.inner(), &self.inner().statements.queue.lists);
        let export = if dead {
            &lists.export_dead
        } else {
            &lists.export
        };
        let arguments = || Arguments::default().add(after).add(limit).add(bytes);
        let rows = inner.run(Scope::AutoCommit, export, arguments).await?;
        rows.iter().map(job).collect()
    }

    pub(crate) async fn read_list(
        &self,
        queue: &str,
        list: JobList,
        [first, second, id]: JobPosition,
        limit: i64,
        bytes: i64,
    ) -> Result<Vec<Job>> {
        let (inner, lists) = (self.inner(), &self.inner().statements.queue.lists);
        let arguments = || Arguments::default().add(limit).add(queue);
        let rows = match list {
            JobList::Ready => {
                let arguments = || arguments().add(!first).add(second).add(id).add(bytes);
                inner
                    .run(Scope::AutoCommit, &lists.ready, arguments)
                    .await?
            }
            JobList::Delayed => {
                let arguments = || arguments().add(first).add(second).add(id).add(bytes);
                inner
                    .run(Scope::AutoCommit, &lists.delayed, arguments)
                    .await?
            }
            JobList::Expiring => {
                let arguments = || arguments().add(second).add(id).add(bytes);
                inner
                    .run(Scope::AutoCommit, &lists.expiring, arguments)
                    .await?
            }
            JobList::Processing => {
                let arguments = || arguments().add(second).add(id).add(bytes);
                inner
                    .run(Scope::AutoCommit, &lists.processing, arguments)
                    .await?
            }
            JobList::Dead => {
                let arguments = || arguments().add(id).add(bytes);
                inner.run(Scope::AutoCommit, &lists.dead, arguments).await?
            }
        };
        rows.iter().map(job).collect()
    }

    pub(crate) async fn delete_dead(
        &self,
        scope: Scope<'_>,
        queue: &str,
        ids: &[i64],
    ) -> Result<Vec<Job>> {
        let (inner, take_dead) = (self.inner(), &self.inner().statements.queue.lists.take_dead);
        let arguments = || Arguments::default().add(queue).add(ids);
        // A transaction requeues them, which wakes the queue.
        let is_purge = matches!(scope, Scope::AutoCommit);
        let rows = inner.run(scope, take_dead, arguments).await?;
        let jobs = rows.iter().map(job).collect::<Result<Vec<_>>>()?;
        if is_purge && jobs.iter().any(|job| job.group.is_some()) {
            wake_deferred(inner, Topic::queue(queue));
        }
        Ok(jobs)
    }

    pub(crate) async fn count(&self, queues: &[&str], limit: i64) -> Result<Vec<JobCounts>> {
        let (inner, count) = (self.inner(), &self.inner().statements.queue.lists.count);
        let arguments = || inner.arguments().add(queues).add(limit);
        let rows = inner.run(Scope::AutoCommit, count, arguments).await?;
        rows.iter().map(|row| counts(row, limit)).collect()
    }

    pub(crate) async fn queue_names(&self, limit: i64) -> Result<Vec<String>> {
        let (inner, queues) = (self.inner(), &self.inner().statements.queue.lists.queues);
        let arguments = || Arguments::default().add(limit);
        let rows = inner.run(Scope::AutoCommit, queues, arguments).await?;
        rows.iter().map(|row| get(row, "queue")).collect()
    }
}

fn counts(row: &PgRow, limit: i64) -> Result<JobCounts> {
    let ready = get::<i64>(row, "ready")?.min(limit);
    let now: i64 = get(row, "now")?;
    let oldest_s = now.saturating_sub(get(row, "oldest")?);
    Ok(JobCounts {
        ready,
        delayed: get::<i64>(row, "delayed")?.min(limit),
        processing: get(row, "processing")?,
        lapsed: get(row, "lapsed")?,
        dead: get(row, "dead")?,
        oldest_ready_s: (ready > 0).then_some(oldest_s),
        is_paused: get(row, "is_paused")?,
    })
}
