//! The `Policies` implementation.

use crate::read::LISTING;
use alkstore::engine::{
    HeldGroup, JobPosition, Policies, PolicyCounts, PolicyList, Progress, Results, Topic,
};
use alkstore::{Job, Policy, Result};

use crate::Sqlite;
use crate::executor::{Executor, values};
use crate::queue::list::count::{count_policy_jobs, held_groups};
use crate::queue::list::{IS_LIVE, page, policy_list_statements};
use crate::queue::policy::set_policy;
use crate::queue::{claim, end, lease, policy};
use crate::scope::Scope;
use crate::write::Statements::Several;

impl Policies for Sqlite {
    fn has_policies(&self) -> bool {
        true
    }

    fn has_group_rates(&self) -> bool {
        true
    }

    async fn set_policy(&self, queue: &str, policy: Policy) -> Result<()> {
        let set = async |conn: &mut Executor<'_>, _| set_policy(conn, queue, policy).await;
        self.database()
            .write_and_wake("setting a policy", set, |(), wake| {
                wake(Topic::queue(queue))
            })
            .await
    }

    async fn read_policy(&self, queue: &str) -> Result<Policy> {
        let read = async |conn: &mut Executor<'_>, _| policy::Limiter::read(conn, queue).await;
        Ok(self.database().read("reading a policy", read).await?.policy)
    }

    async fn shift_rate(&self, queue: &str, by_us: i64) -> Result<()> {
        let shift = async |conn: &mut Executor<'_>, _| {
            conn.execute(claim::rates::SHIFT, &values![queue, by_us])
                .await?;
            conn.update(policy::SHIFT_RATE, &values![queue, by_us])
                .await
        };
        self.database()
            .write("adjusting a rate limit", shift)
            .await
            .map(drop)
    }

    async fn save_progress(&self, reports: &[Progress<'_>]) -> Result<Results<bool>> {
        let save = async |conn: &mut Executor<'_>, now| {
            lease::save_progress(conn, self.database().time(now), reports).await
        };
        self.database().write("saving progress", save).await
    }

    async fn ended_jobs(&self, queue: &str, ids: &[i64]) -> Result<Vec<i64>> {
        let read = async |conn: &mut Executor<'_>, now: i64| {
            let mut ended = Vec::new();
            for id in ids {
                if conn
                    .first::<i64>(IS_LIVE, &values![*id, queue, now])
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

    async fn expire_job(&self, queue: &str, id: i64) -> Result<()> {
        let run = async |conn: &mut Executor<'_>, time, wakes: &mut _| {
            end::finish(conn, time, queue, end::Selection::Expired(id), wakes).await
        };
        let ended = self.database().write_with_wakes(
            Scope::AutoCommit,
            Several,
            "marking an expired job as dead",
            run,
        );
        ended.await.map(drop)
    }

    async fn count_policy_jobs(&self, queues: &[&str], limit: i64) -> Result<Vec<PolicyCounts>> {
        let mut counts = Vec::with_capacity(queues.len());
        for queue in queues {
            let count = async |conn: &mut Executor<'_>, now| {
                count_policy_jobs(conn, now, queue, limit).await
            };
            counts.push(self.database().read("counting jobs", count).await?);
        }
        Ok(counts)
    }

    async fn list_policy_jobs(
        &self,
        queue: &str,
        list: PolicyList,
        after: JobPosition,
        limit: i64,
        bytes: i64,
    ) -> Result<Vec<Job>> {
        let list = async |conn: &mut Executor<'_>, now| {
            page(
                conn,
                now,
                policy_list_statements(list)?,
                queue,
                after,
                limit,
                bytes,
            )
            .await
        };
        self.database().read(LISTING, list).await
    }

    async fn held_groups(&self, queue: &str, limit: i64) -> Result<Vec<HeldGroup>> {
        let list = async |conn: &mut Executor<'_>, _| held_groups(conn, queue, limit).await;
        self.database().read(LISTING, list).await
    }
}
