//! The message on a queue's page that says what an action has just done.

use alkstore::{Count, RunNowOutcome};
use alkstore_diagnosis::{output, repair};
use maud::{Markup, html};
use serde::Deserialize;

use super::actions::MAX_JOBS;
use super::bulk;
use super::page::{job_link, link};

const LEFT: &str = "A bulk change only runs while its page is open. If it hadn't finished, preview the remaining jobs.";

#[derive(Deserialize)]
pub(super) struct Confirmation {
    /// The action that was applied to `count` jobs.
    done: Option<String>,
    count: Option<u64>,
    /// How many jobs the preview had counted, if that is more.
    counted: Option<u64>,
    /// The id of the job that a single requeue has just created.
    new: Option<i64>,
    /// The filter of a POST to `/requeue` or `/purge` without an id, which may be empty. Other actions have none.
    error: Option<String>,
    /// The totals of a bulk operation that has skipped jobs, as JSON.
    skipped: Option<String>,
}

impl Confirmation {
    pub(super) fn show(&self, queue: &str, dead: Count, allows_changes: bool) -> Markup {
        let notice =
            |outcome| html! { p.notice role="status" { (repair::run_now_message(outcome)) } };
        let (done, repeat) = match self.done.as_deref() {
            Some("requeued") => ("Requeued", Some(("requeue", "Requeue the rest…"))),
            Some("purged") => ("Deleted", Some(("purge", "Delete the rest…"))),
            Some("cancelled") => ("Cancelled", None),
            Some("restarted") => ("Restarted", None),
            Some("retried") => ("Ended the backoff of", None),
            Some("left") => return html! { p.notice role="status" { (LEFT) } },
            Some("due") => return notice(RunNowOutcome::Ready),
            Some("already-due") => return notice(RunNowOutcome::NotDelayed),
            _ => return html! {},
        };
        let count = self.count.unwrap_or(0);
        let unfinished = self.error.as_deref().filter(|_| dead.at_least > 0);
        let repeat = repeat.filter(|_| count >= MAX_JOBS && allows_changes);
        let totals = (self.skipped.as_deref()).and_then(|json| serde_json::from_str(json).ok());
        html! {
            p.notice role="status" {
                (done) " " (output::jobs(count)) "."
                @if let Some(id) = self.new { span { " It is now " a href=(job_link(id)) { "job " (id) } "." } }
                @if unfinished.is_some() { span { " Dead jobs that remain: " (dead) "." } }
            }
            (bulk::shortfall(count, self.counted))
            @if let Some(totals) = &totals { (bulk::skipped(totals)) }
            @if let Some((error, (action, label))) = unfinished.zip(repeat) { p.actions {
                "One request handles at most " (MAX_JOBS) " jobs."
                a.button href=(link("repair", &[("queue", queue), ("action", action), ("error", error)])) { (label) }
            } }
        }
    }
}
