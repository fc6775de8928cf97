//! The `Policies` implementation.

use alkstore::engine::{
    HeldGroup, JobPosition, Policies, PolicyCounts, PolicyList, Progress, Results,
};
use alkstore::{Job, Policy, Result};

use crate::Postgres;
use crate::queue::Page;
use crate::sql::get;
use crate::statement::{Scope, arguments};

impl Policies for Postgres {
    fn has_policies(&self) -> bool {
        true
    }

    fn has_group_rates(&self) -> bool {
        true
    }

    async fn set_policy(&self, queue: &str, policy: Policy) -> Result<()> {
        self.store_policy(Scope::AutoCommit, queue, policy).await
    }

    async fn read_policy(&self, queue: &str) -> Result<Policy> {
        self.stored_policy(queue).await
    }

    async fn shift_rate(&self, queue: &str, by_us: i64) -> Result<()> {
        let shift = &self.sql().policies.shift_rate;
        let arguments = || arguments![queue, by_us];
        self.inner()
            .run(Scope::AutoCommit, shift, arguments)
            .await
            .map(drop)
    }

    async fn save_progress(&self, reports: &[Progress<'_>]) -> Result<Results<bool>> {
        self.store_progress(reports).await
    }

    async fn ended_jobs(&self, queue: &str, ids: &[i64]) -> Result<Vec<i64>> {
        let ended = &self.sql().lists.ended;
        let arguments = || arguments![self.inner().arguments(); queue, ids];
        self.inner()
            .read(Scope::AutoCommit, ended, arguments, |row| get(row, "job"))
            .await
    }

    async fn expire_job(&self, queue: &str, id: i64) -> Result<()> {
        self.expire(queue, id).await
    }

    async fn count_policy_jobs(&self, queues: &[&str], limit: i64) -> Result<Vec<PolicyCounts>> {
        self.count_under_policies(queues, limit).await
    }

    async fn list_policy_jobs(
        &self,
        queue: &str,
        list: PolicyList,
        after: JobPosition,
        limit: i64,
        bytes: i64,
    ) -> Result<Vec<Job>> {
        let page = Page {
            queue,
            after,
            limit,
            bytes,
        };
        self.read_policy_list(list, page).await
    }

    async fn held_groups(&self, queue: &str, limit: i64) -> Result<Vec<HeldGroup>> {
        self.read_held_groups(queue, limit).await
    }
}
