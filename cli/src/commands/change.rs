//! The `requeue`, `purge`, `pause` and `resume` commands.

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};

use alkstore::{BoxedEngine, BoxedStore, Job, JobState, Queue};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use super::arguments::Selection;
use super::jobs::job_table;
use super::terminal::{Output, warning_lines};
use super::{NOT_FOUND, SUCCESS};
use crate::sagas::{self, Counts, Saga};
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
        let warnings = |counts: Counts| Vec::from_iter(counts.requeue_warning());
        return preview(store, selection, "requeue", warnings, output).await;
    }
    // Requeue directly by id only if all the ids fit within the limit. Otherwise scan the dead jobs
    // in order, so that we pick the same ones as the preview.
    if (1..=selection.limit).contains(&(selection.ids.len() as u64)) {
        return requeue_by_id(&queue, selection, given_ids, output).await;
    }
    let filter = selection.filter(progress("requeued"));
    let requeued = queue.requeue_where(filter, selection.limit).await?;
    report("requeued", requeued, selection, output)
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
    queue: &Queue<BoxedEngine>,
    selection: &Selection,
    given_ids: &[i64],
    output: &Output,
) -> Result<u8> {
    let mut new_ids = BTreeMap::new();
    for (&id, &current) in given_ids.iter().zip(&selection.ids) {
        let was_rolled_back = queue
            .get_job(current)
            .await?
            .as_ref()
            .is_some_and(sagas::is_rolled_back);
        if let Some(new) = queue.requeue(current).await? {
            // Not on stdout, where scripts expect only the count.
            output.note(&format!("job {id} is now job {new}"));
            if was_rolled_back {
                output.note("it was rolled back, so it will end as cancelled without running");
            }
            new_ids.insert(id, new);
        }
    }
    let count = new_ids.len() as u64;
    output.print(&json!({ "requeued": count, "new_ids": new_ids }), || {
        format!("requeued {}", output::jobs(count))
    })?;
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
        return preview(
            store,
            selection,
            "delete",
            Counts::deletion_warnings,
            output,
        )
        .await;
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

/// Shows the first jobs that a change would affect, with warnings about the sagas among all of them.
async fn preview(
    store: &BoxedStore,
    selection: &Selection,
    verb: &str,
    warnings: fn(Counts) -> Vec<String>,
    output: &Output,
) -> Result<u8> {
    let queue = label::queue(store, &selection.queue)?;
    let filter = selection.filter(ProgressBar::hidden());
    let mut shown = Vec::new();
    let mut counts = Counts::default();
    let mut selected = 0_u64;
    sagas::scan_dead(&queue, usize::MAX, |job| {
        if selected < selection.limit && filter(job) {
            selected += 1;
            counts.add(job);
            if shown.len() < MAX_PREVIEW_JOBS {
                shown.push(output.listed(job.clone()));
            }
        }
        selected < selection.limit
    })
    .await?;
    let sagas = Saga::of_all(store, &shown).await?;
    output.print(&shown, || {
        let others = if selected > shown.len() as u64 {
            " and others"
        } else {
            ""
        };
        format!(
            "{}\n\nthis would {verb} these jobs{others}: add --yes to do it{}",
            job_table(&shown, &[], &sagas, JobState::Dead),
            warning_lines(&warnings(counts))
        )
    })?;
    Ok(SUCCESS)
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
