//! The schedules page and its pause, resume and run actions.

use alkstore::ScheduleInfo;
use alkstore_diagnosis::label;
use alkstore_diagnosis::output::{duration, store_now, time};
use alkstore_diagnosis::schedules::{
    ALL_TICKS, Action, LATEST_TICK, Outcome, missed_ticks, skips_while_live, spec,
};
use axum::Form;
use axum::extract::Query;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Redirect, Response};
use maud::{Markup, html};
use serde::Deserialize;

use super::audit;
use super::page::{Page, RequestContext, link, or_error};
use super::widgets::cut_list;

/// Number of schedules on the page.
const PAGE_SIZE: usize = 1000;

#[derive(Deserialize)]
pub(super) struct Notice {
    /// Id of a job that was just enqueued.
    job: Option<i64>,
    /// Id of a job that was just enqueued, or was live already.
    live: Option<i64>,
    /// Whether a schedule that was just resumed fires all its missed ticks, or only the latest.
    all_ticks: Option<bool>,
}

pub(super) async fn list(
    RequestContext { dashboard, base }: RequestContext,
    Query(notice): Query<Notice>,
) -> Page {
    let schedules = or_error!(base, dashboard.store.schedules("", PAGE_SIZE + 1).await);
    let now = or_error!(base, store_now(&dashboard.store).await);
    let content = html! {
        @if let Some(job) = notice.job { p.notice role="status" { "Enqueued job " (job) "." } }
        @if let Some(job) = notice.live { p.notice role="status" { "Job " (job) " is queued or running." } }
        @if let Some(all) = notice.all_ticks { p.notice role="status" { (if all { ALL_TICKS } else { LATEST_TICK }) } }
        div.live {
            @if schedules.len() > PAGE_SIZE { (cut_list("schedules", "schedules")) }
            @if schedules.is_empty() {
                p.empty { "There are no schedules." }
            } @else {
                div.scroll { table {
                    thead { tr {
                        @for heading in ["Schedule", "Spec", "Queue", "Last fired", "Next", "Boundaries"] {
                            th scope="col" { (heading) }
                        }
                        @if dashboard.opts.allow_changes { th scope="col" { span.hidden { "Change" } } }
                    } }
                    tbody { @for schedule in schedules.iter().take(PAGE_SIZE) { (row(schedule, dashboard.opts.allow_changes, now)) } }
                } }
            }
        }
    };
    Page::new("Schedules", base, content)
}

fn row(schedule: &ScheduleInfo, allow_changes: bool, now: i64) -> Markup {
    let toggle = if schedule.is_paused {
        ("resume", "Resume")
    } else {
        ("pause", "Pause")
    };
    html! {
        tr {
            th scope="row" { (schedule.name) }
            td { (spec(schedule)) }
            td { (label::from_stored(&schedule.queue)) }
            td { (schedule.fired_at.map_or("–".to_owned(), time)) }
            td {
                @match schedule.next_at.saturating_sub(now) {
                    _ if schedule.is_paused => span.badge { "paused" },
                    late @ ..0 => { (duration(late.saturating_neg())) " late" }
                    next => { "in " (duration(next)) }
                }
            }
            td { @for at in schedule.next_boundaries() { div { time { (time(at)) } } } }
            @if allow_changes {
                // Pass the name in the URL, because browsers normalize line breaks in form fields.
                td { form method="post" action=(link("schedules", &[("name", &schedule.name)])) {
                    @for (action, label) in [toggle, ("run", "Run now")] {
                        button name="change" value=(action) data-confirm=[missed_ticks(schedule, now).filter(|_| action == "resume")] aria-label={ (label) ": " (schedule.name) } { (label) }
                    }
                } }
            }
        }
    }
}

#[derive(Deserialize)]
pub(super) struct ScheduleQuery {
    name: String,
}

#[derive(Deserialize)]
pub(super) struct Change {
    change: Action,
}

pub(super) async fn change(
    RequestContext { dashboard, base }: RequestContext,
    Query(query): Query<ScheduleQuery>,
    Form(form): Form<Change>,
) -> Response {
    let confirm =
        |notice: &str| audit::counted(1, Redirect::to(&format!("{base}schedules{notice}")));
    let (status, error) = match form.change.apply(&dashboard.store, &query.name).await {
        Ok(Outcome::Updated) => return confirm(""),
        Ok(Outcome::CatchesUp(missed)) => {
            return confirm(&format!("?all_ticks={}", missed == ALL_TICKS));
        }
        Ok(Outcome::Triggered(job)) => {
            let notice = match skips_while_live(&dashboard.store, &query.name).await {
                Ok(false) => format!("?job={job}"),
                _ => format!("?live={job}"),
            };
            return confirm(&notice);
        }
        Ok(Outcome::NotFound) => (
            StatusCode::NOT_FOUND,
            "There is no such schedule.".to_owned(),
        ),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error:#}")),
    };
    Page::error(status, base, &error).into_response()
}
