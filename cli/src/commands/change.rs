//! The `requeue`, `purge`, `pause` and `resume` commands.

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use alkstore::{BoxedEngine, BoxedStore, Job, JobState, Queue};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use super::arguments::Selection;
use super::job_table::JobTable;
use super::replays::Replays;
use super::terminal::{Output, warning_lines};
use super::{NOT_FOUND, SUCCESS};
use crate::sagas::{self, Counts};
use crate::{Result, jobs, label, output};

/// Maximum number of jobs in a preview.
const MAX_PREVIEW_JOBS: usize = 20;

impl Selection {
    fn exit_status(&self, changed: u64) -> u8 {
        let expected = self.limit.min(self.ids.len() as u64);
        if changed < expected {
            NOT_FOUND
        } else {
            SUCCESS
        }
    }

    /// Returns a predicate that matches the selected jobs and advances `progress` on each match.
    fn filter(&self, progress: ProgressBar) -> impl Fn(&Job) -> bool + Send + Sync {
        let ids: HashSet<_> = self.ids.iter().copied().collect();
        let text = self.error.as_deref().unwrap_or_default();
        move |job| {
            let is_selected = if ids.is_empty() {
                job.last_error.as_deref().unwrap_or_default().contains(text)
            } else {
                ids.contains(&job.id)
            };
            progress.inc(is_selected.into());
            is_selected
        }
    }
}

pub(crate) async fn requeue(
    store: &BoxedStore,
    selection: &Selection,
    output: &Output,
) -> Result<u8> {
    let queue = label::queue(store, &selection.queue)?;
    let given_ids = &selection.ids;
    let selection = &with_current_ids(store, selection).await?;
    if !selection.yes {
        let preview = Preview::scan(&queue, selection, output).await?;
        let mut warnings = Vec::from_iter(preview.counts.requeue_warning());
        warnings.extend(preview.replays.warning(store, selection).await?);
        return preview.print(store, "requeue", &warnings, output).await;
    }
    // Requeue directly by id only if all the ids fit within the limit. Otherwise scan the dead jobs
    // in order, so that we pick the same ones as the preview.
    if (1..=selection.limit).contains(&(selection.ids.len() as u64)) {
        return requeue_by_id(store, &queue, selection, given_ids, output).await;
    }
    let replays = Mutex::new(Replays::default());
    // The block ends the progress display before we print the result.
    let requeued = {
        let matches = selection.filter(progress("requeued"));
        let filter = |job: &Job| {
            let is_selected = matches(job);
            if is_selected {
                let mut replays = replays.lock().unwrap_or_else(PoisonError::into_inner);
                replays.add(job);
            }
            is_selected
        };
        queue.requeue_where(filter, selection.limit).await?
    };
    let status = report("requeued", requeued, selection, output)?;
    let replays = replays.into_inner().unwrap_or_else(PoisonError::into_inner);
    if let Some(warning) = replays.warning(store, selection).await? {
        output.note(&warning);
    }
    Ok(status)
}

/// Replaces the original ids of requeued jobs with their current ones.
async fn with_current_ids(store: &BoxedStore, selection: &Selection) -> Result<Selection> {
    let mut current = selection.clone();
    for id in &mut current.ids {
        if let Some(job) = jobs::find::by_id(store, Some(&selection.queue), *id).await? {
            *id = job.id;
        }
    }
    Ok(current)
}

async fn requeue_by_id(
    store: &BoxedStore,
    queue: &Queue<BoxedEngine>,
    selection: &Selection,
    given_ids: &[i64],
    output: &Output,
) -> Result<u8> {
    let mut new_ids = BTreeMap::new();
    let mut replays = Replays::default();
    for (&id, &current) in given_ids.iter().zip(&selection.ids) {
        let dead = queue.get_job(current).await?;
        if let Some(new) = queue.requeue(current).await? {
            // Not on stdout, where scripts expect only the count.
            output.note(&format!("job {id} is now job {new}"));
            if dead.as_ref().is_some_and(sagas::is_rolled_back) {
                output.note("it was rolled back, so it will end as cancelled without running");
            }
            if let Some(dead) = &dead {
                replays.add(dead);
            }
            new_ids.insert(id, new);
        }
    }
    let count = new_ids.len() as u64;
    output.print(&json!({ "requeued": count, "new_ids": new_ids }), || {
        format!("requeued {}", output::jobs(count))
    })?;
    if let Some(warning) = replays.warning(store, selection).await? {
        output.note(&warning);
    }
    Ok(selection.exit_status(count))
}

pub(crate) async fn purge(
    store: &BoxedStore,
    selection: &Selection,
    output: &Output,
) -> Result<u8> {
    let queue = label::queue(store, &selection.queue)?;
    let selection = &with_current_ids(store, selection).await?;
    if !selection.yes {
        let preview = Preview::scan(&queue, selection, output).await?;
        let warnings = preview.counts.deletion_warnings();
        return preview.print(store, "delete", &warnings, output).await;
    }
    let filter = selection.filter(progress("purged"));
    let has_spared = AtomicBool::new(false);
    let filter = |job: &Job| {
        let is_spared = selection.ids.is_empty() && sagas::is_in_doubt(job);
        has_spared.fetch_or(is_spared, Ordering::Relaxed);
        !is_spared && filter(job)
    };
    let purged = queue.purge_dead(filter, selection.limit).await?;
    if has_spared.into_inner() {
        output.note("workflows that are in doubt were kept: check each one, then requeue it or purge it by id");
    }
    report("purged", purged, selection, output)
}

/// The first jobs that a change would affect, and what the warnings need to know about all of them.
#[derive(Default)]
struct Preview {
    shown: Vec<Job>,
    selected: u64,
    counts: Counts,
    replays: Replays,
}

impl Preview {
    async fn scan(
        queue: &Queue<BoxedEngine>,
        selection: &Selection,
        output: &Output,
    ) -> Result<Self> {
        let filter = selection.filter(ProgressBar::hidden());
        let mut preview = Self::default();
        sagas::scan_dead(queue, usize::MAX, |job| {
            if preview.selected < selection.limit && filter(job) {
                preview.selected += 1;
                preview.counts.add(job);
                preview.replays.add(job);
                if preview.shown.len() < MAX_PREVIEW_JOBS {
                    preview.shown.push(output.listed(job.clone()));
                }
            }
            preview.selected < selection.limit
        })
        .await?;
        Ok(preview)
    }

    async fn print(
        &self,
        store: &BoxedStore,
        verb: &str,
        warnings: &[String],
        output: &Output,
    ) -> Result<u8> {
        let table = JobTable::read(store, self.shown.clone()).await?;
        output.print(&self.shown, || {
            let others = if self.selected > self.shown.len() as u64 {
                " and others"
            } else {
                ""
            };
            format!(
                "{}\n\nthis would {verb} these jobs{others}: add --yes to do it{}",
                table.show(JobState::Dead),
                warning_lines(warnings)
            )
        })?;
        Ok(SUCCESS)
    }
}

pub(super) fn progress(verb: &'static str) -> ProgressBar {
    let progress = ProgressBar::new_spinner();
    if let Ok(style) = ProgressStyle::with_template("{spinner} {pos} {msg}, {per_sec}") {
        progress.set_style(style);
    }
    progress.with_message(verb)
}

fn report(verb: &'static str, count: u64, selection: &Selection, output: &Output) -> Result<u8> {
    output.print(&json!({ verb: count }), || {
        format!("{verb} {}", output::jobs(count))
    })?;
    Ok(selection.exit_status(count))
}

pub(crate) async fn pause(store: &BoxedStore, name: &str, output: &Output) -> Result<u8> {
    let changed = label::queue(store, name)?.pause().await?;
    report_state(name, QueueState::Paused, changed, output)
}

pub(crate) async fn resume(store: &BoxedStore, name: &str, output: &Output) -> Result<u8> {
    let changed = label::queue(store, name)?.resume().await?;
    report_state(name, QueueState::Running, changed, output)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum QueueState {
    Paused,
    Running,
}

fn report_state(name: &str, state: QueueState, changed: bool, output: &Output) -> Result<u8> {
    let paused = state == QueueState::Paused;
    let text = || {
        let state = if paused { "paused" } else { "running" };
        let already = if changed { "" } else { " already" };
        format!("{name} is {state}{already}")
    };
    output.print(
        &json!({ "queue": name, "paused": paused, "changed": changed }),
        text,
    )?;
    Ok(SUCCESS)
}
