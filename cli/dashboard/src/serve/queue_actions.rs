//! The queue page's actions on the whole queue, and the confirmation of the last action.

use alkstore::engine::Operate as _;
use alkstore::{BoxedEngine, Count, JobState, Queue, RunNowOutcome};
use maud::{Markup, html};
use serde::Deserialize;

use super::Dashboard;
use super::actions::MAX_JOBS;
use super::list_query::Tab;
use super::page::{job_link, link};
use crate::{output, repair, sagas};

/// The part of the URL that says what an action has just done.
#[derive(Deserialize)]
pub(super) struct Confirmation {
    /// The action that was applied to `count` jobs.
    done: Option<String>,
    count: Option<u64>,
    /// The id of the job that a single requeue has just created.
    new: Option<i64>,
    /// The filter of a "Requeue all" or "Delete all", which may be empty. Other actions have none.
    error: Option<String>,
}

impl Confirmation {
    pub(super) fn show(
        &self,
        dashboard: &Dashboard,
        queue: &str,
        dead: Count,
        warnings: &DeadWarnings,
    ) -> Markup {
        let notice =
            |outcome| html! { p.notice role="status" { (repair::run_now_message(outcome)) } };
        let (done, repeat) = match self.done.as_deref() {
            Some("requeued") => (
                "Requeued",
                Some(("requeue", "Requeue the rest", warnings.requeue.clone())),
            ),
            Some("purged") => (
                "Deleted",
                Some(("purge", "Delete the rest", Some(warnings.purge_question()))),
            ),
            Some("cancelled") => ("Cancelled", None),
            Some("due") => return notice(RunNowOutcome::Ready),
            Some("already-due") => return notice(RunNowOutcome::NotDelayed),
            _ => return html! {},
        };
        let count = self.count.unwrap_or(0);
        let unfinished = self.error.as_deref().filter(|_| dead.at_least > 0);
        let repeat = repeat.filter(|_| count >= MAX_JOBS && dashboard.opts.allow_changes);
        html! {
            p.notice role="status" {
                (done) " " (output::jobs(count)) "."
                @if let Some(id) = self.new { span { " It is now " a href=(job_link(id)) { "job " (id) } "." } }
                @if unfinished.is_some() { span { " Dead jobs that remain: " (dead) "." } }
            }
            @if let Some((error, (route, label, question))) = unfinished.zip(repeat) {
                form.actions method="post" action=(route) {
                    input type="hidden" name="queue" value=(queue);
                    input type="hidden" name="error" value=(error);
                    span {
                        "One request handles at most " (MAX_JOBS) " jobs."
                        @if !error.is_empty() { " The filter still applies: the last error contains " code { (error) } "." }
                    }
                    button data-confirm=[question] { (label) }
                }
            }
        }
    }
}

/// What to know about sagas before deleting or requeuing all dead jobs.
#[derive(Default)]
pub(super) struct DeadWarnings {
    purge: Vec<String>,
    requeue: Option<String>,
}

impl DeadWarnings {
    pub(super) async fn read(queue: &Queue<BoxedEngine>) -> alkstore::Result<Self> {
        const UNEXAMINED: &str = "Not all dead jobs were examined. Deleting a workflow that owes \
             compensations runs them, even if its point of no return may have taken effect.";
        // One batch has up to 1000 jobs, like the page's other scans.
        const BATCHES: usize = 1;
        let mut counts = sagas::Counts::default();
        let is_complete = sagas::scan_dead(queue, BATCHES, |job| {
            counts.add(job);
            true
        })
        .await?;
        let mut purge = counts.deletion_warnings();
        purge.extend((!is_complete).then(|| UNEXAMINED.to_owned()));
        Ok(Self {
            purge,
            requeue: counts.requeue_warning(),
        })
    }

    fn purge_question(&self) -> String {
        let question = "Permanently delete these dead jobs?".to_owned();
        (self.purge.iter()).fold(question, |text, warning| text + " " + warning)
    }
}

pub(super) fn show(
    dashboard: &Dashboard,
    name: &str,
    tab: Tab,
    is_paused: bool,
    warnings: &DeadWarnings,
) -> Markup {
    let privacy = dashboard.opts.privacy;
    let (action, label) = if is_paused {
        ("resume", "Resume the queue")
    } else {
        ("pause", "Pause the queue")
    };
    html! {
        div.actions {
            form method="post" action=(action) {
                input type="hidden" name="queue" value=(name);
                button type="submit" { (label) }
            }
            @if let Tab::State(state @ (JobState::Waiting | JobState::Pending | JobState::Processing)) = tab {
                @if dashboard.store.engine().has_repairs() {
                    a href=(link("cancel-jobs", &[("queue", name), ("state", &state.to_string())])) { "Cancel jobs in bulk…" }
                }
            }
            @if let Tab::State(JobState::Dead) = tab {
                form method="post" {
                    input type="hidden" name="queue" value=(name);
                    @if !privacy.hides() { label { "Last error contains " input name="error" placeholder="any error"; } }
                    button type="submit" formaction="requeue" data-confirm=[warnings.requeue.as_deref()] { "Requeue all" }
                    button.danger type="submit" formaction="purge"
                        data-confirm=(warnings.purge_question()) { "Delete all" }
                }
            }
        }
        @for warning in warnings.purge.iter().chain(&warnings.requeue) { p.note { (warning) } }
    }
}
