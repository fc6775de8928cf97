//! The `Policies` implementation.

use alkstore::engine::{
    HeldGroup, JobPosition, Policies, PolicyCounts, PolicyList, Progress, Results, Scope,
};
use alkstore::{Job, JobState, Policy, Result};

use crate::reference::operate::first;
use crate::reference::{Fault, Reference};

impl Policies for Reference {
    fn has_policies(&self) -> bool {
        true
    }

    fn has_group_rates(&self) -> bool {
        true
    }

    async fn set_policy(&self, queue: &str, policy: Policy) -> Result<()> {
        self.write(Scope::AutoCommit, |work| work.set_policy(queue, policy))
            .await
    }

    async fn read_policy(&self, queue: &str) -> Result<Policy> {
        self.read(Scope::AutoCommit, |work| work.policy(queue))
            .await
    }

    async fn shift_rate(&self, queue: &str, by_us: i64) -> Result<()> {
        self.write(Scope::AutoCommit, |work| {
            if let Some((_, next)) = work.state.policies.get_mut(queue) {
                *next -= by_us;
            }
            let groups = work
                .state
                .rated
                .iter_mut()
                .filter(|((name, _), _)| name == queue);
            groups.for_each(|(_, next)| *next -= by_us);
        })
        .await
    }

    async fn save_progress(&self, reports: &[Progress<'_>]) -> Result<Results<bool>> {
        self.write(Scope::AutoCommit, |work| {
            for report in reports {
                if let Some(job) = work.state.jobs.get_mut(&report.claim.id)
                    && work.rules.holds(job, &report.claim)
                    && !work.rules.breaks(Fault::ProgressLost)
                {
                    job.progress = Some(report.value.to_vec());
                }
            }
            Results::from_elem(false, reports.len())
        })
        .await
    }

    async fn ended_jobs(&self, queue: &str, ids: &[i64]) -> Result<Vec<i64>> {
        self.read(Scope::AutoCommit, |work| {
            let has_ended = |id: &i64| {
                work.state.jobs.get(id).is_none_or(|job| {
                    job.queue != queue || job.state == JobState::Dead || work.rules.has_expired(job)
                })
            };
            ids.iter().copied().filter(has_ended).collect()
        })
        .await
    }

    async fn expire_job(&self, queue: &str, id: i64) -> Result<()> {
        self.write(Scope::AutoCommit, |work| work.expire_job(queue, id))
            .await
    }

    async fn count_policy_jobs(&self, queues: &[&str], limit: i64) -> Result<Vec<PolicyCounts>> {
        self.read(Scope::AutoCommit, |work| {
            queues
                .iter()
                .map(|queue| work.count_policy_jobs(queue, limit))
                .collect()
        })
        .await
    }

    async fn list_policy_jobs(
        &self,
        queue: &str,
        list: PolicyList,
        after: JobPosition,
        limit: i64,
        _bytes: i64,
    ) -> Result<Vec<Job>> {
        self.read(Scope::AutoCommit, |work| {
            first(
                limit,
                work.policy_list(queue, list)
                    .into_iter()
                    .filter(|job| list.position(job) > after)
                    .cloned(),
            )
        })
        .await
    }

    async fn held_groups(&self, queue: &str, limit: i64) -> Result<Vec<HeldGroup>> {
        self.read(Scope::AutoCommit, |work| {
            first(limit, work.held_groups(queue))
        })
        .await
    }
}
