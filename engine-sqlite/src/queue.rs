//! Queues of jobs.

use std::time::{Duration, Instant};

use alkstore::engine::{
    ClaimId, ClaimRequest, Completion, NewJob, Progress, Queues, Results, Scope, SweepStep, Topic,
    TopicSet, UniqueJob,
};
use alkstore::{Enqueued, Job, Policy, Result};
use sqlx::SqliteConnection;

use crate::Sqlite;
use crate::executor::{Executor, values};
use crate::scope::Statements;
use crate::step::let_others_write;

#[cfg(test)]
mod tests;

// The macros of these are for the modules after them.
#[macro_use]
mod columns;
#[macro_use]
mod insert;
#[macro_use]
mod pending;
mod claim;
mod complete;
mod groups;
mod keys;
mod list;
mod next_ready;
mod policy;
mod policy_lists;
mod sweep;
mod transfer;
mod unique;

pub(crate) use claim::claim;
pub(crate) use complete::complete;
pub(crate) use groups::held_groups;
pub(crate) use insert::insert;
pub(crate) use list::{COUNT_DEAD, COUNT_LIVE, NEXT_QUEUE, OLDEST_READY, list_jobs, take_dead};
pub(crate) use pending::READY_BY_PRIORITY;
pub(crate) use policy::set_policy;
pub(crate) use policy_lists::{count_policy_jobs, list_policy_jobs};

pub(crate) use transfer::{
    LAST_JOB, SET_LAST_JOB, export_jobs, export_keys, import_job, import_key,
};

use columns::job;
use keys::settle;
use next_ready::next_ready;
use unique::insert_unique;

const CANCEL: &str = "DELETE FROM __alkstore_jobs WHERE id = ?1 AND queue = ?2";
const FIND_UNIQUE: &str =
    "SELECT job FROM __alkstore_unique_keys WHERE queue = ?1 AND key = ?2 AND free_at IS NULL";
const FIND: &str = concat! {
    "SELECT ", live_columns!(), " FROM __alkstore_jobs WHERE id = ?1 AND queue = ?2 UNION ALL
     SELECT ", dead_columns!(), " FROM __alkstore_dead_jobs WHERE id = ?1 AND queue = ?2
    UNION ALL
    SELECT ", done_columns!(), " FROM __alkstore_done_jobs WHERE id = ?1 AND queue = ?2 AND kept_until > ?3"
};
const IS_LIVE: &str = "SELECT 1 FROM __alkstore_jobs WHERE id = ?1 AND queue = ?2";

const READ: &str = concat! {
    "SELECT ", live_columns!(), " FROM __alkstore_jobs WHERE queue = ?1 AND id > ?2
     ORDER BY id LIMIT ?3"
};

impl Queues for Sqlite {
    async fn insert_jobs(
        &self,
        scope: Scope<'_, SqliteConnection>,
        jobs: &[NewJob<'_>],
    ) -> Result<Results<i64>> {
        if jobs.is_empty() {
            return Ok(Results::new());
        }
        let insert = async |x: &mut Executor<'_>, now| insert(x, now, jobs).await;
        let changed = |_: &_, wake: &mut dyn FnMut(Topic<'_>)| {
            let runs = jobs.chunk_by(|one, next| one.queue == next.queue);
            runs.for_each(|run| wake(Topic::queue(run[0].queue)));
        };
        // A grouped job also writes a check.
        let statements = Statements::for_items(
            jobs.len() + usize::from(jobs[0].group_and_headers().0.is_some()),
        );
        self.database()
            .write_in(scope, statements, "enqueueing", insert, changed)
            .await
    }

    async fn insert_unique(
        &self,
        scope: Scope<'_, SqliteConnection>,
        jobs: &[UniqueJob<'_>],
    ) -> Result<Results<Enqueued>> {
        if jobs.is_empty() {
            return Ok(Results::new());
        }
        let insert = async |x: &mut Executor<'_>, now| insert_unique(x, now, jobs).await;
        let enqueued =
            self.database()
                .write_in(scope, Statements::Several, "enqueueing", insert, wake);
        Ok(enqueued.await?.0)
    }

    async fn claim_jobs(&self, requests: &[ClaimRequest<'_>]) -> Result<Vec<Vec<Job>>> {
        if requests.is_empty() {
            return Ok(Vec::new());
        }
        let claim =
            async |x: &mut Executor<'_>, now| claim(x, self.database().time(now), requests).await;
        let claimed = self.database().write_and_wake("claiming", claim, wake);
        Ok(claimed.await?.0)
    }

    async fn complete_claims(
        &self,
        scope: Scope<'_, SqliteConnection>,
        completions: &[Completion<'_>],
    ) -> Result<Results<bool>> {
        if completions.is_empty() {
            return Ok(Results::new());
        }
        let statements = complete::statements(completions);
        let complete = async |x: &mut Executor<'_>, now| {
            complete(x, self.database().time(now), completions).await
        };
        let landed = self
            .database()
            .write_in(scope, statements, "ending a claim", complete, wake);
        Ok(landed.await?.0)
    }

    async fn extend_claims(&self, claims: &[ClaimId<'_>], extend: i64) -> Result<Results<bool>> {
        if claims.is_empty() {
            return Ok(Results::new());
        }
        let extend = async |x: &mut Executor<'_>, now| {
            let mut all = Results::with_capacity(claims.len());
            for claim in claims {
                all.push(complete::extend(x, self.database().time(now), claim, extend).await?);
            }
            Ok(all)
        };
        self.database().upkeep("extending claims", extend).await
    }

    async fn next_ready(&self, queue: &str) -> Result<Option<Duration>> {
        let instant = || self.database().settings.instant();
        let next = async |x: &mut Executor<'_>, _| next_ready(x, instant(), queue).await;
        let operation = "reading the time of the next job";
        self.database().read(operation, next).await
    }

    async fn cancel_job(&self, queue: &str, id: i64) -> Result<bool> {
        self.cancel_job_in(Scope::AutoCommit, queue, id).await
    }

    async fn cancel_job_in(
        &self,
        scope: Scope<'_, SqliteConnection>,
        queue: &str,
        id: i64,
    ) -> Result<bool> {
        let cancel = async |x: &mut Executor<'_>, now| {
            let mut wakes = TopicSet::default();
            let cancelled = x.update(CANCEL, &values![id, queue]).await?;
            if cancelled {
                settle(x, now, queue, &mut wakes).await?;
            }
            Ok((cancelled, wakes))
        };
        let cancelled =
            self.database()
                .write_in(scope, Statements::Several, "cancelling", cancel, wake);
        Ok(cancelled.await?.0)
    }

    async fn find_unique(
        &self,
        scope: Scope<'_, SqliteConnection>,
        queue: &str,
        key: &str,
    ) -> Result<Option<i64>> {
        self.database()
            .read_in(scope, "reading a unique key", async |x, _| {
                let ids = x
                    .rows(FIND_UNIQUE, &values![queue, key], |row| row.get(0))
                    .await;
                Ok(ids?.pop())
            })
            .await
    }

    async fn find_job(
        &self,
        scope: Scope<'_, SqliteConnection>,
        queue: &str,
        id: i64,
    ) -> Result<Option<Job>> {
        self.database()
            .read_in(scope, "reading a job", async |x, now| {
                Ok(x.rows(FIND, &values![id, queue, now], job).await?.pop())
            })
            .await
    }

    async fn read_jobs(
        &self,
        scope: Scope<'_, SqliteConnection>,
        queue: &str,
        after: i64,
        limit: i64,
    ) -> Result<Vec<Job>> {
        self.database()
            .read_in(scope, "reading jobs", async |x, _| {
                x.rows(READ, &values![queue, after, limit], job).await
            })
            .await
    }

    async fn sweep_jobs(&self, queue: &str) -> Result<SweepStep> {
        let begun = Instant::now();
        let sweep = async |x: &mut Executor<'_>, now| sweep::sweep(x, queue, now).await;
        let (step, _) = self
            .database()
            .write_and_wake("sweeping", sweep, wake)
            .await?;
        if step.more {
            let_others_write(begun).await;
        }
        Ok(step)
    }

    fn has_policies(&self) -> bool {
        true
    }

    async fn set_policy(&self, queue: &str, policy: Policy) -> Result<()> {
        let set = async |x: &mut Executor<'_>, _| set_policy(x, queue, policy).await;
        self.database()
            .write_and_wake("setting a policy", set, |(), wake| {
                wake(Topic::queue(queue))
            })
            .await
    }

    async fn read_policy(&self, queue: &str) -> Result<Policy> {
        let read = async |x: &mut Executor<'_>, _| policy::Gate::read(x, queue).await;
        Ok(self.database().read("reading a policy", read).await?.policy)
    }

    async fn ack_with_outputs(
        &self,
        scope: Scope<'_, SqliteConnection>,
        acks: &[Completion<'_>],
        outputs: &[Option<&[u8]>],
    ) -> Result<Results<bool>> {
        let database = self.database();
        let ack = async |x: &mut Executor<'_>, now| {
            complete::complete_with(x, database.time(now), acks, outputs).await
        };
        Ok(database
            .write_in(scope, Statements::Several, "ending a claim", ack, wake)
            .await?
            .0)
    }

    async fn save_progress(&self, reports: &[Progress<'_>]) -> Result<Results<bool>> {
        let save = async |x: &mut Executor<'_>, now| {
            for report in reports {
                complete::save_progress(x, self.database().time(now), report).await?;
            }
            Ok(Results::from_elem(false, reports.len()))
        };
        self.database().write("saving progress", save).await
    }

    async fn ended_jobs(&self, queue: &str, ids: &[i64]) -> Result<Vec<i64>> {
        let read = async |x: &mut Executor<'_>, _| {
            let mut ended = Vec::new();
            for id in ids {
                if x.first::<i64>(IS_LIVE, &values![*id, queue])
                    .await?
                    .is_none()
                {
                    ended.push(*id);
                }
            }
            Ok(ended)
        };
        self.database().read("reading jobs", read).await
    }
}

/// Wakes the queues in the result of an operation.
fn wake<T>((_, wakes): &(T, TopicSet), wake: &mut dyn FnMut(Topic<'_>)) {
    wakes.iter().for_each(wake);
}
