//! Counting a queue's retrying or dead jobs by their error.

use std::cmp::Reverse;
use std::collections::HashMap;

use alkstore::{BoxedStore, Count, Job, JobError};
use serde::Serialize;

use super::failing::split_step;
use super::scan::{visit_dead, visit_retrying};
use super::{Depth, Failing, GroupId, cause_of_death, failed_step_or_call};
use crate::output::truncate;
use crate::{Result, label, sagas};

/// The most groups to return.
const MAX_GROUPS: usize = 20;
/// Limits memory use if every job has a different error. Further errors only count towards the total.
const MAX_TRACKED: usize = 10_000;

#[derive(Debug, Clone, Serialize)]
pub struct ErrorGroup {
    pub id: GroupId,
    /// The error of `job`.
    pub example: String,
    pub count: u64,
    /// When the first of these jobs began to fail, or died.
    pub since: i64,
    pub job: i64,
    /// The step at which `job` is failing. For a dead job, its failed `try_step` or `call`.
    pub step: Option<String>,
    /// Whether all these jobs are known to have `step` in common. Different steps can fail with the
    /// same error, and names such as `charge-1` and `charge-2` don't split a group.
    #[serde(skip)]
    is_step_shared: bool,
    /// How many of these jobs are workflows that were rolled back, which no repair can run again.
    #[serde(skip)]
    pub rolled_back: u64,
    /// The group of jobs, such as a tenant, that all these jobs belong to.
    #[serde(skip)]
    pub(crate) shared_group: Option<String>,
}

impl ErrorGroup {
    /// Returns the step, if all these jobs have failed in it.
    pub fn shared_step(&self) -> Option<&str> {
        self.step.as_deref().filter(|_| self.is_step_shared)
    }

    /// Returns the example, without the step that it starts with unless all these jobs share that.
    pub(crate) fn shared_error(&self) -> &str {
        if self.is_step_shared {
            &self.example
        } else {
            split_step(&self.example).1
        }
    }
}

#[derive(Debug, Clone, Default, Serialize)]
pub struct Groups {
    /// The largest groups, largest first.
    pub groups: Vec<ErrorGroup>,
    /// Has `is_more` if the scan was cut off.
    pub total: Count,
}

/// Collects jobs into groups.
#[derive(Default)]
pub struct Tally {
    groups: HashMap<GroupId, ErrorGroup>,
    total: u64,
}

impl Tally {
    pub fn add_retrying(&mut self, job: &Job, failing: &Failing) -> GroupId {
        self.add(job, &failing.error, failing.since, failing.step.as_deref())
    }

    pub fn add_dead(&mut self, job: &Job) {
        let error = &cause_of_death(job);
        self.add(
            job,
            error,
            job.died_at.unwrap_or(job.created_at),
            split_step(error).0,
        );
    }

    fn add(&mut self, job: &Job, error: &str, since: i64, step: Option<&str>) -> GroupId {
        let id = GroupId::of(error);
        self.total += 1;
        if self.groups.len() < MAX_TRACKED || self.groups.contains_key(&id) {
            let group = self.groups.entry(id).or_insert_with(|| ErrorGroup {
                id,
                example: truncate(error, JobError::MAX_CHARS),
                count: 0,
                since,
                job: job.id,
                step: step.map(str::to_owned),
                is_step_shared: true,
                rolled_back: 0,
                shared_group: job.group.clone(),
            });
            group.rolled_back += u64::from(sagas::is_rolled_back(job));
            group
                .shared_group
                .take_if(|shared| Some(&*shared) != job.group.as_ref());
            group.is_step_shared &= group.step.as_deref() == step;
            group.count += 1;
            group.since = group.since.min(since);
        }
        id
    }

    /// Returns the largest of the groups that `keep` accepts. The total includes all jobs.
    pub fn finish(self, is_complete: bool, keep: impl Fn(&ErrorGroup) -> bool) -> Groups {
        let mut groups = Vec::from_iter(self.groups.into_values().filter(keep));
        groups.sort_by_key(|group| (Reverse(group.count), group.job));
        groups.truncate(MAX_GROUPS);
        let total = Count {
            at_least: self.total,
            is_more: !is_complete,
        };
        Groups { groups, total }
    }
}

pub async fn retrying_groups(
    store: &BoxedStore,
    label: &str,
    now: i64,
    depth: Depth,
) -> Result<Groups> {
    let mut tally = Tally::default();
    let is_complete = visit_retrying(store, label, now, depth, |retrying| {
        tally.add_retrying(&retrying.job, &retrying.failing);
    })
    .await?;
    Ok(tally.finish(is_complete, |_| true))
}

pub async fn dead_groups(store: &BoxedStore, label: &str, depth: Depth) -> Result<Groups> {
    dead_groups_without(store, label, depth, &[]).await
}

pub(crate) async fn dead_groups_without(
    store: &BoxedStore,
    label: &str,
    depth: Depth,
    ignored: &[i64],
) -> Result<Groups> {
    let mut tally = Tally::default();
    let mut has_workflows = false;
    let is_complete = visit_dead(store, label, depth, |job| {
        if ignored.contains(&job.id) {
            return;
        }
        has_workflows |= job.run_id.is_some();
        tally.add_dead(&job);
    })
    .await?;
    let mut dead = tally.finish(is_complete, |_| true);
    find_failed_steps(store, label, &mut dead, has_workflows).await?;
    Ok(dead)
}

/// Replaces each group's step with the stored failure that its example would replay, if any.
pub async fn find_failed_steps(
    store: &BoxedStore,
    label: &str,
    dead: &mut Groups,
    has_workflows: bool,
) -> Result<()> {
    for group in &mut dead.groups {
        // The step that an error names may be an ordinary one, which a requeue does try again.
        group.step = None;
    }
    if has_workflows {
        let queue = label::queue(store, label)?;
        for group in &mut dead.groups {
            let job = queue.get_exact_job(group.job).await?;
            if let Some(job) = job.filter(|job| job.run_id.is_some()) {
                let steps = store.steps(&job).await?;
                group.step = failed_step_or_call(&job, &steps)
                    .map(|step| super::blamed_step(&job, &steps, step).name.clone());
                // To limit the queries, we only read the example's steps. The other jobs share its
                // failed step if all their errors name it.
                if let Some(step) = &group.step
                    && group.count > 1
                {
                    group.is_step_shared &= group.example.starts_with(&format!("step {step:?}"));
                }
            }
        }
    }
    Ok(())
}
