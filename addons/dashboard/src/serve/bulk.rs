//! The pages that preview a bulk operation and show its progress. Only a POST changes anything.

mod query;

use alkstore::__tools::Totals;
use alkstore_diagnosis::bulk::{Action, ErrorTexts, Report, describe, verbs};
use alkstore_diagnosis::outages::GroupId;
use alkstore_diagnosis::scan::{Counts, Listed, Sample};
use alkstore_diagnosis::{label, output};
use axum::body::Bytes;
use axum::http::Method;
use axum::response::{IntoResponse as _, Response};
use maud::{Markup, html};

use self::query::BulkQuery;
use super::error_groups::REQUEUE_REPLAYS;
use super::job_table::JobTable;
use super::list_query::{self, ListQuery, Tab};
use super::page::{Page, Params, RequestContext, failed, job_link};
use super::widgets::text_up_to;
use super::{Dashboard, audit, search, tabs};
use crate::Result;

/// The route that continues a preview. It takes a POST, but changes nothing.
pub(super) const COUNT: &str = "count";

pub(super) fn title(action: Action) -> &'static str {
    match action {
        Action::RunNow => "Run now",
        Action::Restart => "Restart from the failed step",
        _ => verbs(action).0,
    }
}

fn past_tense(action: Action) -> &'static str {
    match action {
        // The dashboard's buttons say "Delete".
        Action::Purge => "Deleted",
        _ => verbs(action).1,
    }
}

fn effect(action: Action) -> &'static str {
    match action {
        Action::Cancel => "Jobs enqueued after this preview are left alone.",
        Action::Purge => "Jobs that die after this preview are left alone.",
        Action::RunNow => {
            "Each job makes its next try now. If the cause isn't fixed yet, that uses up a try. \
             Pauses, limits and group order still apply."
        }
        Action::Requeue => {
            "Each job gets a new id, and its attempt count is reset. A workflow keeps its stored steps. \
             Jobs that die after this preview are left alone."
        }
        Action::Restart => {
            "Each workflow tries its failed step again, with the same step key, and then continues. \
             Earlier steps aren't repeated. Workflows that need a review are skipped, \
             such as those whose key has been used again."
        }
    }
}

pub(super) fn preview_link(
    queue: &str,
    action: Action,
    group: Option<&str>,
    cause: Option<GroupId>,
) -> String {
    BulkQuery::new(queue, group, cause).link(action, None)
}

pub(super) async fn cancel(
    visit: RequestContext,
    method: Method,
    Params(query): Params<BulkQuery>,
    form: Bytes,
) -> Response {
    respond(
        visit,
        method != Method::POST,
        query,
        &form,
        Some(Action::Cancel),
    )
    .await
}

pub(super) async fn repair(
    visit: RequestContext,
    method: Method,
    Params(query): Params<BulkQuery>,
    form: Bytes,
) -> Response {
    let action = query.repair();
    respond(visit, method != Method::POST, query, &form, action).await
}

pub(super) async fn count(
    visit: RequestContext,
    Params(query): Params<BulkQuery>,
    form: Bytes,
) -> Response {
    let action = query.action();
    respond(visit, true, query, &form, action).await
}

async fn respond(
    RequestContext { dashboard, base }: RequestContext,
    is_dry_run: bool,
    mut query: BulkQuery,
    form: &[u8],
    action: Option<Action>,
) -> Response {
    let Some(action) = action else {
        return failed(
            base,
            &"The action must be run-now, requeue, restart or purge.".into(),
        );
    };
    if dashboard.opts.privacy.hides() && query.filters_by_data() {
        return search::rejection(base).into_response();
    }
    if let Err(error) = query.read_form(form) {
        return failed(base, &error);
    }
    let mut report = match query.advance(&dashboard.store, action, is_dry_run).await {
        Ok(report) => report,
        Err(error) => return failed(base, &error),
    };
    if dashboard.opts.privacy.hides() {
        report.errors = ErrorTexts::default();
    }
    let earlier = query.earlier().map_or(0, |earlier| earlier.totals.changed);
    let changed = report.totals.changed.saturating_sub(earlier);
    let view = View {
        dashboard: &dashboard,
        query: &query,
        action,
        report: &report,
    };
    let content = if is_dry_run && report.next.is_some() {
        Ok(view.counting())
    } else if is_dry_run {
        view.preview().await
    } else if report.next.is_some() {
        Ok(view.progress())
    } else if query.selected().is_some() || action == Action::Cancel && report.missed == 0 {
        return audit::counted(changed, view.redirect(&base));
    } else {
        view.result().await
    };
    let title = match action {
        Action::Cancel => format!("Cancel jobs in {}", query.queue),
        _ => format!("{}: {}", title(action), query.queue),
    };
    match content {
        Ok(content) => audit::counted(changed, Page::new(title, base, content)),
        Err(error) => audit::counted(changed, failed(base, &error)),
    }
}

#[derive(Clone, Copy)]
struct View<'a> {
    dashboard: &'a Dashboard,
    query: &'a BulkQuery,
    action: Action,
    report: &'a Report,
}

impl View<'_> {
    async fn preview(self) -> Result<Markup> {
        let Self {
            dashboard,
            query,
            action,
            report,
        } = self;
        let deletes = matches!(action, Action::Cancel | Action::Purge);
        let now = output::store_now(&dashboard.store).await?;
        let is_paused = label::queue(&dashboard.store, &query.queue)?
            .is_paused()
            .await?;
        let examples = Listed::of_all(&dashboard.store, report.examples.clone(), now).await?;
        let examples = JobTable::new(dashboard, examples).await?;
        let unaffected = query
            .selected()
            .unwrap_or(0)
            .saturating_sub(report.matched());
        let (verb, _) = verbs(action);
        let (jobs, errors) = (output::jobs(report.totals.changed), report.error_counts());
        let question = match action {
            Action::Cancel => Some(format!("Cancel and permanently delete {jobs}?")),
            _ => deletes.then(|| format!("Permanently delete {jobs}?")),
        };
        Ok(html! {
            (query.form(action, dashboard.opts.privacy))
            p role="status" { "This would " (verb.to_lowercase()) " " strong { (jobs) } ". This is only a preview." }
            @if !errors.is_empty() { div.card.flush { table.texts {
                thead { tr { th scope="col" { "Their errors" } th.number scope="col" { "Jobs" } } }
                tbody { @for (text, count) in &errors { tr { th scope="row" { (text_up_to(text, usize::MAX)) } td.number { (count) } } } }
            } } }
            (skipped(&report.totals))
            @if report.risky() > 0 { p { a href=(query.risky_link(action)) { "Accept the risk, and preview with " (output::jobs(report.risky())) " more" } } }
            @if unaffected > 0 { p { "The action doesn't apply to " (unaffected) " of the selected jobs, which are left alone." } }
            @if !deletes || query.selected().is_none() { p { (effect(action)) } }
            @for warning in report.warnings(action) { p.notice.bad { (warning) } }
            @if is_paused && !deletes { p.notice.bad { "The queue is paused, so these jobs won't run until you resume it." } }
            (self.stored_failures())
            @if dashboard.opts.allow_changes && report.totals.changed > 0 {
                form #previewed.actions method="post" action=(query.link(action, None)) {
                    (query.plan_field())
                    button.danger[deletes].primary[!deletes && report.replays_failure == 0] data-confirm=[question] { (verb) " " (jobs) }
                    (self.back("Back to the queue"))
                }
            } @else {
                p { (self.back("Back to the queue")) }
            }
            @if !examples.is_empty() { h2 { @if report.examples.len() as u64 == report.totals.changed { "These jobs" } @else { "Examples" } } (examples.show(dashboard, None, now)) }
        })
    }

    /// `page.js` submits the form until the count is whole.
    fn counting(self) -> Markup {
        let totals = &self.report.totals;
        html! {
            p.notice role="status" { "Counting: " (totals.changed) " of the " (output::jobs(totals.examined)) " examined so far match." }
            form #count.actions method="post" action=(self.query.count_link(self.action, self.report)) {
                input type="hidden" name="tally" value=(query::tally(self.report));
                progress aria-label="Counting" {}
                button { "Count further" }
                (self.back("Stop"))
            }
        }
    }

    fn progress(self) -> Markup {
        let totals = &self.report.totals;
        html! {
            p.notice role="status" data-reload={ (self.back_link()) "&done=left" } { (past_tense(self.action)) " " (output::jobs(totals.changed)) " so far, of " (totals.examined) " examined." }
            (skipped(totals))
            p { "Keep this page open until it has finished." }
            form #continue.actions method="post" action=(self.query.link(self.action, Some(self.report))) {
                (self.query.plan_field())
                progress aria-label="Working" {}
                button { "Continue" }
                (self.back("Stop"))
            }
        }
    }

    async fn result(self) -> Result<Markup> {
        let Self {
            dashboard,
            query,
            action,
            report,
        } = self;
        // An outage leaves both dead and retrying jobs, so show what is left to repair.
        let now = output::store_now(&dashboard.store).await?;
        let sample = Sample::of_queue(&dashboard.store, &query.queue, Sample::JOBS, now).await?;
        let counts = Counts::of_queue(&dashboard.store, &query.queue, &sample).await?;
        Ok(html! {
            p.notice role="status" data-reload=(self.back_link()) { "Finished. " (past_tense(action)) " " (output::jobs(report.totals.changed)) "." }
            (shortfall(report.totals.changed, query.counted()))
            (skipped(&report.totals))
            @if report.missed > 0 { p { a href=(query.link(action, None)) { "Preview the remaining jobs" } } }
            (self.stored_failures())
            h2 { "The queue now" }
            (tabs::show(&ListQuery::of(&query.queue), &counts, None))
        })
    }

    fn stored_failures(self) -> Markup {
        let count = self.report.replays_failure;
        // A retrying job's error group leaves out the step's name, so it would select nothing to restart.
        let restart = match self.action {
            Action::Requeue => self.query.link(Action::Restart, None),
            _ => preview_link(
                &self.query.queue,
                Action::Restart,
                self.query.job_group(),
                None,
            ),
        };
        html! { @if count > 0 { div.notice {
            @if self.action == Action::Requeue {
                p { strong { "Workflows that died of a failed step: " (count) "." } " " (REQUEUE_REPLAYS) }
            } @else {
                p { strong { "Workflows whose failure is stored: " (count) "." } " Running them only replays it, without trying the step again." }
            }
            a.button.primary href=(restart) { (title(Action::Restart)) "…" }
        } } }
    }

    /// Returns to the queue's page, which confirms the change.
    fn redirect(self, base: &str) -> Response {
        let done = match self.action {
            Action::Cancel => "cancelled",
            Action::RunNow => "retried",
            Action::Requeue => "requeued",
            Action::Restart => "restarted",
            Action::Purge => "purged",
        };
        let totals = &self.report.totals;
        let (count, skipped) = (totals.changed.to_string(), encode_skipped(totals));
        let counted = self
            .query
            .counted()
            .filter(|counted| *counted > totals.changed);
        let counted = counted.map(|counted| counted.to_string());
        let mut confirmation = vec![("done", done), ("count", &count)];
        confirmation.extend(counted.as_deref().map(|counted| ("counted", counted)));
        confirmation.extend(skipped.as_deref().map(|skipped| ("skipped", skipped)));
        list_query::redirect(base, &self.query.queue, &self.query.back, &confirmation)
    }

    fn back(self, text: &str) -> Markup {
        html! { a href=(self.back_link()) { (text) } }
    }

    /// Links to the list that the jobs were selected from, or else to the tab that has the action's jobs.
    fn back_link(self) -> String {
        let BulkQuery { queue, back, .. } = self.query;
        match self.action {
            _ if !back.is_empty() => list_query::back_link(queue, back, &[]),
            Action::Cancel => ListQuery::of(queue).link(Tab::All),
            Action::RunNow => ListQuery::of(queue).link(Tab::RETRYING),
            Action::Requeue | Action::Restart | Action::Purge => {
                ListQuery::of(queue).link(Tab::DEAD)
            }
        }
    }
}

/// Says so if an operation has changed fewer jobs than its preview has counted.
pub(super) fn shortfall(changed: u64, counted: Option<u64>) -> Markup {
    html! { @if let Some(counted) = counted.filter(|counted| *counted > changed) {
        p { "The preview counted " (counted) ". The others had changed or gone by then, or were skipped." }
    } }
}

/// Returns the `skipped` parameter for a redirect to the queue's page, if any job was skipped.
pub(super) fn encode_skipped(totals: &Totals) -> Option<String> {
    serde_json::to_string(totals)
        .ok()
        .filter(|_| !totals.skipped.is_empty())
}

pub(super) fn skipped(totals: &Totals) -> Markup {
    html! { @if !totals.skipped.is_empty() { ul { @for (reason, jobs) in &totals.skipped {
        @let (text, advice) = describe(*reason);
        li {
            (jobs.count) " skipped: " (text) " ("
            @for (index, id) in jobs.first_ids.iter().enumerate() {
                @if index > 0 { ", " }
                a href=(job_link(*id)) { "job " (id) }
            }
            @if jobs.count > jobs.first_ids.len() as u64 { " and others" }
            ")"
            @if let Some(advice) = advice { ". " (advice) }
        }
    } } } }
}
