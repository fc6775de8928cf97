//! The queue page's actions on the whole queue, and the confirmation of the last action.

use alkstore::engine::Operate as _;
use alkstore::{BoxedEngine, BoxedStore, Count, JobState, Queue, RunNowOutcome};
use maud::{Markup, html};
use serde::Deserialize;

use super::Dashboard;
use super::actions::MAX_JOBS;
use super::list_query::Tab;
use super::page::{job_link, link};
use crate::jobs::List;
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
    /// The totals of a bulk operation that has skipped jobs, as JSON.
    skipped: Option<String>,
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
        let totals = self
            .skipped
            .as_deref()
            .and_then(|json| serde_json::from_str(json).ok());
        html! {
            p.notice role="status" {
                (done) " " (output::jobs(count)) "."
                @if let Some(id) = self.new { span { " It is now " a href=(job_link(id)) { "job " (id) } "." } }
                @if unfinished.is_some() { span { " Dead jobs that remain: " (dead) "." } }
            }
            @if let Some(totals) = &totals { (super::bulk::skipped(totals)) }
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

/// What to know before deleting or requeuing all dead jobs.
#[derive(Default)]
pub(super) struct DeadWarnings {
    purge: Vec<String>,
    requeue: Option<String>,
}

impl DeadWarnings {
    pub(super) async fn read(
        store: &BoxedStore,
        name: &str,
        queue: &Queue<BoxedEngine>,
    ) -> alkstore::Result<Self> {
        const UNEXAMINED: &str = "Not all dead jobs were examined. Deleting a workflow that owes \
             compensations runs them.";
        // As many as the page's other scans read.
        const JOBS: usize = 1000;
        let page = List::State(JobState::Dead).batch(queue, None, JOBS).await?;
        let mut counts = sagas::Counts::default();
        page.jobs.iter().for_each(|job| counts.add(job));
        let mut purge = counts.deletion_warnings();
        purge.extend(page.next.map(|_| UNEXAMINED.to_owned()));
        let mut requeue = Vec::from_iter(counts.requeue_warning());
        if repair::has_death_handler(store, name).await? {
            requeue.push(repair::DEATH_HANDLER.to_owned());
        }
        Ok(Self {
            purge,
            requeue: (!requeue.is_empty()).then(|| requeue.join(" ")),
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
