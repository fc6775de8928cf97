//! Why a job isn't running, and what would help.

use alkstore::Job;
use alkstore_diagnosis::why::{Action, Answer, Cause};
use maud::{Markup, html};

use crate::serve::page::{job_link, link};
use crate::serve::restart;

pub(super) fn show(job: &Job, answer: &Answer, allows_changes: bool) -> Markup {
    let paragraphs = |prefix: &str, cause: &Cause| {
        html! {
            p { strong { (prefix) (cause.explanation) } }
            @if let Some(advice) = cause.advice {
                p {
                    (advice)
                    @if let Some(action) = &cause.action { " " (pointer(job, action, allows_changes)) }
                }
            }
            @if !cause.jobs.is_empty() {
                p.actions { @for id in &cause.jobs { a href=(job_link(*id)) { "Job " (id) } } }
            }
        }
    };
    html! { div.notice id="why" {
        (paragraphs("", &answer.cause))
        @for cause in &answer.also { (paragraphs("Also: ", cause)) }
    } }
}

/// Points to the button or page for an action.
fn pointer(job: &Job, action: &Action, allows_changes: bool) -> Markup {
    match action {
        // The jobs that a cause names have their own links.
        Action::Ask(_) => html! {},
        Action::Policy(..) => html! { "Policies can't be changed on the dashboard." },
        _ if !allows_changes => html! { "This dashboard is read-only." },
        Action::RunNow => html! { "Use “Run now” below." },
        Action::Signal(_) => html! { "Use “Send signal” below." },
        Action::Requeue(id) if *id == job.id => html! { "Use “Requeue” below." },
        Action::Purge => html! { "Use “Delete” at the end of this page." },
        Action::Requeue(_) | Action::Cancel { .. } => {
            html! { "The buttons are on that job's page." }
        }
        Action::Restart(step) => html! {
            a href=(restart::preview_link(job, *step)) { "Restart from the failed step…" }
        },
        Action::DiscardSignal(step) => html! {
            a href={ (restart::preview_link(job, *step)) "&discard_signals=true" } { "Restart from that wait…" }
        },
        Action::Resume => html! {
            "The button is on " a href=(link("queue", &[("name", &job.queue)])) { "the queue's page" } "."
        },
    }
}
