//! The pages that preview a bulk cancel and show its progress.

mod scan;

use alkstore::engine::Transfer as _;
use axum::extract::Query;
use axum::response::{IntoResponse as _, Redirect, Response};
use maud::{Markup, html};

use self::scan::{Action, STATES, Scan};
use super::job_table::JobTable;
use super::page::{Page, RequestContext, failed, link};
use super::search;
use crate::privacy::Privacy;
use crate::sagas::SPARED;
use crate::{label, output, selection};

pub(super) async fn preview(
    RequestContext { dashboard, base }: RequestContext,
    Query(mut scan): Query<Scan>,
) -> Response {
    let privacy = dashboard.opts.privacy;
    if privacy.hides() && scan.filters_by_data() {
        return search::rejection(base).into_response();
    }
    let count = async {
        if scan.last_id.is_none() {
            scan.last_id = Some(dashboard.store.engine().last_ids().await?.job);
        }
        let matches = scan.advance(&dashboard.store, Action::Count).await?;
        let queue = label::queue(&dashboard.store, &scan.queue)?;
        let pause = selection::pause_warning(&queue, scan.job_state()?).await?;
        let now = output::store_now(&dashboard.store).await?;
        let warnings = matches.warnings();
        let examples = JobTable::read(&dashboard, matches.examples).await?;
        Ok((examples, warnings, pause, now))
    };
    let (examples, warnings, pause, now) = match count.await {
        Ok(found) => found,
        Err(error) => return failed(base, &error),
    };
    let at_least = if scan.is_finished() { "" } else { "at least " };
    let jobs = format!("{at_least}{}", output::jobs(scan.count));
    let content = html! {
        (filter_form(&scan, privacy))
        p role="status" {
            "This would cancel " strong { (jobs) } ". Jobs enqueued after this preview are left alone."
            @if !scan.is_finished() {
                " Not all jobs have been examined, and the rest may include workflows. Deleting one runs any compensations that it owes. "
                a href=(scan.resume_link()) { "Count further" }
            }
        }
        @if let Some(pause) = pause { p.notice.bad { (pause) } }
        @for warning in &warnings { p.notice.bad { (warning) } }
        @if dashboard.opts.allow_changes && (scan.count > 0 || !scan.is_finished()) {
            form #previewed.actions method="post" action=(scan.start_link()) {
                button.danger data-confirm={ "Cancel and permanently delete " (jobs) "?" } { "Cancel " (jobs) }
                (back(&scan, "Back to the queue"))
            }
        }
        @if !examples.is_empty() { h2 { "Examples" } (examples.show(&dashboard, None, now)) }
    };
    page(&scan, base, content)
}

fn filter_form(scan: &Scan, privacy: Privacy) -> Markup {
    html! { form.filter action="cancel-jobs" {
        input type="hidden" name="queue" value=(scan.queue);
        label { "State " select name="state" {
            option value="" { "any" }
            @for state in STATES { option selected[scan.state == state.to_string()] { (state) } }
        } }
        @if !privacy.hides() {
            label { "Group " input name="group" value=(scan.group) placeholder="any group"; }
            label { "Last error contains " input name="error" value=(scan.error); }
        }
        label { "Limit " input type="number" min="1" name="limit" value=[scan.limit] placeholder="none"; }
        button { "Preview" }
    } }
}

pub(super) async fn cancel(
    RequestContext { dashboard, base }: RequestContext,
    Query(mut scan): Query<Scan>,
) -> Response {
    if dashboard.opts.privacy.hides() && scan.filters_by_data() {
        return search::rejection(base).into_response();
    }
    if let Err(error) = scan.advance(&dashboard.store, Action::Delete).await {
        return failed(base, &error);
    }
    if scan.is_finished() && scan.skipped == 0 {
        let query = [
            ("name", &*scan.queue),
            ("done", "cancelled"),
            ("count", &scan.count.to_string()),
        ];
        return Redirect::to(&(base + &link("queue", &query))).into_response();
    }
    let content = html! {
        p.notice role="status" { "Cancelled " (output::jobs(scan.count)) " so far." }
        @if scan.is_finished() {
            p { "Skipped " (output::jobs(scan.skipped)) " that stayed locked or kept changing." }
            @if scan.in_doubt > 0 { p { (SPARED) } }
            p { a href=(scan.start_link()) { "Preview the remaining jobs" } }
        } @else {
            p { "Keep this page open until it has finished." }
            form #continue.actions method="post" action=(scan.resume_link()) {
                progress aria-label="Cancelling" {}
                button { "Continue" }
                (back(&scan, "Stop"))
            }
        }
    };
    page(&scan, base, content)
}

fn back(scan: &Scan, label: &str) -> Markup {
    html! { a href=(link("queue", &[("name", &scan.queue)])) { (label) } }
}

fn page(scan: &Scan, base: String, content: Markup) -> Response {
    Page::new(format!("Cancel jobs in {}", scan.queue), base, content).into_response()
}
