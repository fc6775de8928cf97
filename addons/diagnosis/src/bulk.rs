//! Selecting the jobs for a bulk operation.
//!
//! Core pages through the jobs, and spares or changes them. Nothing here is redacted, so callers must apply
//! [`Privacy`](crate::privacy::Privacy).

mod plan;
mod report;
mod texts;

use std::collections::HashMap;
use std::ops::ControlFlow;

pub use alkstore::__tools::{Action, BulkOpts, SkipReason};
use alkstore::__tools::{Bulk, Choice, Handled};
use alkstore::{BoxedEngine, BoxedStore, Job, JobState, Queue};

pub use self::plan::Plan;
pub use self::report::{Report, describe, verbs};
pub use self::texts::ErrorTexts;
use crate::jobs::find::labelled;
use crate::outages::{
    Failing, GroupId, cause_of_death, failed_step_or_call, replayed_failure, suspected_failure,
};
use crate::output::{preview, store_now};
use crate::search::Search;
use crate::{Result, label, sagas};

/// Which jobs to change. The default selects all.
#[derive(Clone, Copy, Default)]
pub struct Selection<'a> {
    /// If not empty, exactly these dead jobs (or jobs of the history), in this order. None of them is spared.
    pub ids: &'a [i64],
    /// If not empty, only these jobs, which the caller has just read. They are spared like any others.
    pub jobs: &'a [Job],
    pub group: Option<&'a str>,
    /// Text that the error must contain.
    pub error: Option<&'a str>,
    /// Like `error`, but as lenient as the dashboard's lists.
    pub search: Option<&'a Search>,
    pub error_group: Option<GroupId>,
    /// The highest job id at the time of a preview.
    pub last_id: Option<i64>,
    /// Only jobs that died at or before this Unix time are selected.
    pub dead_by: Option<i64>,
    /// If set, matching jobs are only changed if they are in this plan.
    pub planned: Option<&'a Plan>,
}

impl Selection<'_> {
    fn matches(self, job: &Job, error: &str) -> bool {
        self.group
            .is_none_or(|group| job.group.as_deref() == Some(group))
            && self.matches_text(error)
            && self.error_group.is_none_or(|group| match job.state {
                JobState::Dead => GroupId::of(&cause_of_death(job)) == group,
                _ => GroupId::of(error) == group,
            })
            && self.dead_by.is_none_or(|at| job.died_at <= Some(at))
            && self.last_id.is_none_or(|id| job.id <= id)
    }

    fn matches_text(self, error: &str) -> bool {
        self.error.is_none_or(|text| error.contains(text))
            && self.search.is_none_or(|search| search.is_in(error))
    }
}

pub struct Request<'a> {
    pub store: &'a BoxedStore,
    pub label: &'a str,
    pub opts: BulkOpts,
    pub selection: Selection<'a>,
}

impl Request<'_> {
    /// Does the whole operation, or as many pages as the options allow.
    pub async fn run(&self) -> Result<Report> {
        self.run_from(Report::default(), &|_| ControlFlow::Continue(()))
            .await
    }

    /// Adds to the `report` of earlier calls. After each page, `on_page` gets the number of examined jobs.
    pub async fn run_from(
        &self,
        mut report: Report,
        on_page: &(dyn Fn(u64) -> ControlFlow<()> + Sync),
    ) -> Result<Report> {
        let queue = label::queue(self.store, self.label)?;
        let opts = BulkOpts {
            accepts_risks: self.opts.accepts_risks || !self.selection.ids.is_empty(),
            ..self.opts
        };
        let mut bulk = Bulk::start(&queue, opts).await?;
        bulk.totals = std::mem::take(&mut report.totals);
        let blocks_key = |job: &Job| self.selection.matches(job, &cause_of_death(job));
        bulk.recall_skipped_keys(&blocks_key).await?;

        for id in self.selection.ids {
            let found = queue
                .get_exact_job(*id)
                .await?
                .filter(|job| match job.state {
                    JobState::Done | JobState::Cancelled => self.opts.is_history,
                    state => state == JobState::Dead && !self.opts.is_history,
                });
            if found.is_none() {
                bulk.totals.skip(*id, SkipReason::NotDead);
            }
            self.apply(&mut bulk, Vec::from_iter(found), &mut report)
                .await?;
        }
        if !self.selection.jobs.is_empty() {
            (self.apply(&mut bulk, self.selection.jobs.to_vec(), &mut report)).await?;
        } else if self.selection.ids.is_empty() {
            let mut is_selected = |job: &Job| {
                (self.selection).matches(job, job.last_error.as_deref().unwrap_or_default())
            };
            bulk.narrow_to_lowest_ids(&mut is_selected).await?;
            while let Some(page) = bulk.next_page().await? {
                self.apply(&mut bulk, page, &mut report).await?;
                if on_page(bulk.totals.examined).is_break() {
                    break;
                }
            }
            report.next = bulk.next();
            if self.opts.is_dry_run && self.opts.resume.is_some() && report.next.is_none() {
                self.reread(&queue, &mut report).await?;
            }
        }
        report.needs_pause = self.opts.is_dry_run && self.opts.needs_pause(&queue).await?;
        report.has_death_handler = bulk.has_death_handler();
        report.deletes_in_doubt =
            self.opts.action == Action::Purge && !self.selection.ids.is_empty();
        report.is_history = self.opts.is_history;
        report.missed = bulk.missed();
        report.totals = bulk.totals;
        Ok(report)
    }

    /// Restores the examples that earlier calls of a dry run have found.
    async fn reread(&self, queue: &Queue<BoxedEngine>, report: &mut Report) -> Result<()> {
        report.examples.clear();
        for id in report.plan.ids().iter().take(self.max_examples()) {
            let job = queue.get_exact_job(*id).await?;
            report
                .examples
                .extend(job.map(|job| preview(labelled(job, self.label.to_owned()))));
        }
        Ok(())
    }

    async fn apply(
        &self,
        bulk: &mut Bulk<'_, BoxedEngine>,
        page: Vec<Job>,
        report: &mut Report,
    ) -> Result<()> {
        let mut choices = HashMap::new();
        // Read before the change, after which a worker may finish the job and delete its steps.
        let mut replaying = Vec::new();
        for (job, error) in page.iter().zip(self.errors(&page).await?) {
            let Some(error) = error.filter(|error| self.selection.matches(job, error)) else {
                continue;
            };
            let has_stored_failure = self.has_stored_failure(job).await?;
            if self.opts.action != Action::Restart {
                replaying.extend(has_stored_failure.then_some(job.id));
            } else if job.state != JobState::Dead && !has_stored_failure {
                continue;
            }
            choices.insert(job.id, (self.choose(job), error));
        }
        let mut choose = |job: &Job| {
            choices
                .get(&job.id)
                .map_or(Choice::Ignore, |(choice, _)| *choice)
        };
        for handled in bulk.apply(page, &mut choose).await? {
            let Handled {
                mut job,
                outcome,
                was_tried,
            } = handled;
            // No warning is about spared jobs, except for one that explains sagas in doubt.
            if was_tried || outcome == Err(SkipReason::InDoubt) {
                report.count(&job);
            }
            let Ok(new_id) = outcome else { continue };
            report.replays_failure = report
                .replays_failure
                .saturating_add(replaying.contains(&job.id).into());
            if self.opts.is_dry_run {
                report.plan.push(job.id);
                let error = choices.get(&job.id).map_or("", |(_, error)| error);
                report.errors.add(error);
            }
            if let Some(new_id) = new_id.filter(|_| !self.selection.ids.is_empty()) {
                report.new_ids.insert(job.id, new_id);
            }
            if report.examples.len() < self.max_examples() {
                self.label.clone_into(&mut job.queue);
                report.examples.push(preview(job));
            }
        }
        Ok(())
    }

    fn max_examples(&self) -> usize {
        match self.opts.action {
            _ if !self.selection.jobs.is_empty() => self.selection.jobs.len(),
            Action::Requeue | Action::Purge => 20,
            Action::Cancel | Action::RunNow | Action::Restart => 10,
        }
    }

    /// Returns the error to match for each job, or `None` if the action isn't for that job.
    async fn errors(&self, jobs: &[Job]) -> Result<Vec<Option<String>>> {
        Ok(match self.opts.action {
            // A deletion must not select a job by an error that it no longer has.
            Action::Cancel | Action::Purge => jobs
                .iter()
                .map(|job| Some(job.last_error.clone().unwrap_or_default()))
                .collect(),
            Action::Requeue | Action::Restart => {
                jobs.iter().map(|job| Some(cause_of_death(job))).collect()
            }
            Action::RunNow => {
                let now = store_now(self.store).await?;
                let waits = crate::outages::waits(self.store, jobs).await?;
                let is_delayed =
                    |job: &Job| job.run_at > now && job.expires_at.is_none_or(|at| at > now);
                let failing = jobs
                    .iter()
                    .zip(waits)
                    .map(|(job, wait)| Failing::of(job, wait.as_ref()).filter(|_| is_delayed(job)));
                failing.map(|failing| Some(failing?.error)).collect()
            }
        })
    }

    /// Returns whether running the job would only replay a failure. Skips the query where the answer isn't needed.
    async fn has_stored_failure(&self, job: &Job) -> Result<bool> {
        let find = match self.opts.action {
            _ if job.run_id.is_none() || job.last_error.is_none() || sagas::is_rolled_back(job) => {
                return Ok(false);
            }
            Action::Requeue => failed_step_or_call,
            Action::RunNow => replayed_failure,
            Action::Restart if job.state != JobState::Dead => suspected_failure,
            _ => return Ok(false),
        };
        Ok(find(job, &self.store.steps(job).await?).is_some())
    }

    fn choose(&self, job: &Job) -> Choice {
        match self.selection.planned {
            Some(plan) if !plan.contains(job.id) => {
                // Core doesn't try this job, so it can't report the key conflict that the preview has shown.
                let had_key_conflict = self.opts.action == Action::Requeue
                    && job.unique_key.is_some()
                    && !plan.ends_before(job.id, self.opts.limit);
                Choice::Leave(had_key_conflict.then_some(SkipReason::KeyIsTaken))
            }
            _ if self.selection.ids.is_empty() => Choice::Change,
            _ => Choice::Force,
        }
    }
}
