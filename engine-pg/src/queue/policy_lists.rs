//! Lists and numbers of grouped and done jobs.

use alkstore::engine::{JobPosition, PolicyCounts, PolicyList};
use alkstore::{Error, HeldGroup, Job, Result};

use super::job::{DONE, LIVE, OPENED, WAITING, any_job, job};
use super::list::page;
use super::policy::policy;
use super::{IN_QUEUE, NEAR_QUEUE};
use crate::Postgres;
use crate::sql::{NOW, get, within_bytes};
use crate::statement::{Arguments, Scope, Statement};

#[derive(Debug)]
pub(super) struct PolicyLists {
    parked: Statement,
    done: Statement,
    count: Statement,
    held: Statement,
}

impl PolicyLists {
    pub(super) fn new(schema: &str) -> Self {
        // With a range instead of an equality, the primary key does not fit the order.
        let parked = format!(
            "SELECT {LIVE} FROM {schema}.jobs
            WHERE {IN_QUEUE} AND (claim_expires_at, id) > ($3, $4) AND claim_expires_at <= $3
            ORDER BY claim_expires_at, id LIMIT $1"
        );
        let done = format!(
            "SELECT {DONE} FROM {schema}.done_jobs WHERE queue = $2 AND (kept_until, id) < ($3, $4) AND kept_until > {NOW}
            ORDER BY kept_until DESC, id DESC LIMIT $5"
        );
        let size = "octet_length(payload) + coalesce(octet_length(output), 0) + coalesce(octet_length(last_error), 0)";
        let held = format!(
            "SELECT *, (
                SELECT count(*) FROM {schema}.jobs WHERE queue = $2 AND group_key = held.group_key AND joins_at IS NOT NULL
            ) AS waiting FROM (
                SELECT group_key, min(id) AS id FROM {schema}.dead_jobs
                WHERE {NEAR_QUEUE} AND queue IS NOT DISTINCT FROM $2 AND group_key IS NOT NULL
                    AND (SELECT hold_on_dead FROM {schema}.policies WHERE queue = $2)
                GROUP BY group_key ORDER BY group_key LIMIT $1
            ) AS held ORDER BY group_key"
        );
        Self {
            parked: page(&parked, "id", "$5"),
            done: Statement::reading(
                "listing jobs",
                within_bytes(&done, "kept_until DESC, id DESC", size, "$6"),
            ),
            count: count(schema),
            held: Statement::reading("listing groups", held),
        }
    }
}

/// Selects the policies of the queues `$2`, and counts each kind of job up to `$3`.
fn count(schema: &str) -> Statement {
    let near = "hashtextextended(queue, 0) = hashtextextended(name COLLATE \"C\", 0)";
    let up_to = |from: String| {
        format!("(SELECT count(*) FROM (SELECT FROM {schema}.{from} LIMIT $3) AS kind)")
    };
    let [opened, waiting] = [OPENED, WAITING]
        .map(|state| up_to(format!("jobs WHERE {near} AND claim_expires_at = {state}")));
    let done = up_to(format!(
        "done_jobs WHERE queue = name AND kept_until > {NOW}"
    ));
    let text = format!(
        "SELECT policies.*, {opened} AS opened, {waiting} AS waiting, {done} AS done, {NOW} AS now,
            (SELECT opened_at FROM {schema}.jobs WHERE queue = name AND turn IS NOT NULL
            ORDER BY priority DESC, turn LIMIT 1),
            (SELECT since FROM {schema}.group_checks WHERE {near} AND due_at <= {NOW} ORDER BY due_at, since LIMIT 1)
        FROM unnest($2::text[]) WITH ORDINALITY AS given (name, ordinal) LEFT JOIN {schema}.policies ON queue = name
        ORDER BY ordinal"
    );
    Statement::reading("counting jobs", text)
}

impl Postgres {
    pub(crate) async fn read_policy_list(
        &self,
        queue: &str,
        list: PolicyList,
        [_, second, id]: JobPosition,
        limit: i64,
        bytes: i64,
    ) -> Result<Vec<Job>> {
        let (inner, lists) = (self.inner(), &self.inner().statements.queue.policy_lists);
        let state = match list {
            PolicyList::Opened => OPENED,
            PolicyList::Waiting => WAITING,
            PolicyList::Done => {
                let arguments = || {
                    inner
                        .arguments()
                        .add(queue)
                        .add(!second)
                        .add(!id)
                        .add(limit)
                        .add(bytes)
                };
                return inner
                    .run(Scope::AutoCommit, &lists.done, arguments)
                    .await?
                    .iter()
                    .map(any_job)
                    .collect();
            }
            other => {
                return Err(Error::database(
                    "this release lacks the list",
                    format!("{other:?}"),
                ));
            }
        };
        let arguments = || {
            Arguments::default()
                .add(limit)
                .add(queue)
                .add(state)
                .add(id)
                .add(bytes)
        };
        inner
            .run(Scope::AutoCommit, &lists.parked, arguments)
            .await?
            .iter()
            .map(job)
            .collect()
    }

    pub(crate) async fn count_under_policies(
        &self,
        queues: &[&str],
        limit: i64,
    ) -> Result<Vec<PolicyCounts>> {
        let (inner, count) = (
            self.inner(),
            &self.inner().statements.queue.policy_lists.count,
        );
        let rows = inner
            .run(Scope::AutoCommit, count, || {
                inner.arguments().add(queues).add(limit)
            })
            .await?;
        let read = |row| {
            let (mut counts, now) = (PolicyCounts::default(), get::<i64>(row, "now")?);
            counts.policy = policy(row)?;
            (counts.opened, counts.waiting, counts.done) =
                (get(row, "opened")?, get(row, "waiting")?, get(row, "done")?);
            let unchecked = get::<Option<i64>>(row, "since")?.filter(|_| counts.waiting > 0);
            let since = [get(row, "opened_at")?, unchecked]
                .into_iter()
                .flatten()
                .min();
            counts.unclaimed_s = since.map(|since| now.saturating_sub(since).max(0));
            Ok(counts)
        };
        rows.iter().map(read).collect()
    }

    pub(crate) async fn read_held_groups(&self, queue: &str, limit: i64) -> Result<Vec<HeldGroup>> {
        let (inner, held) = (
            self.inner(),
            &self.inner().statements.queue.policy_lists.held,
        );
        let rows = inner
            .run(Scope::AutoCommit, held, || {
                Arguments::default().add(limit).add(queue)
            })
            .await?;
        rows.iter()
            .map(|row| {
                Ok(HeldGroup::new(
                    get(row, "group_key")?,
                    get(row, "id")?,
                    get(row, "waiting")?,
                ))
            })
            .collect()
    }
}
