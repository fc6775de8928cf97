//! The table of jobs on list pages, with one line for each job.

use alkstore::JobState;
use alkstore::engine::Workflows as _;
use alkstore_diagnosis::bulk::Action;
use alkstore_diagnosis::output::{duration, time};
use alkstore_diagnosis::sagas::Saga;
use alkstore_diagnosis::scan::{Listed, Status};
use alkstore_diagnosis::{jobs, waits};
use maud::{Markup, html};

use super::list_query::{ListQuery, Tab};
use super::page::job_link;
use super::widgets::{ago, badge, hidden_field, text, text_up_to};
use super::{Dashboard, selection};

/// More than fits into a cell. The tooltip has the rest.
const MAX_CELL_CHARS: usize = 200;

const ACTIONS: [(Action, &str, &str); 5] = [
    (Action::RunNow, "run-now", "Run now…"),
    (Action::Restart, "restart", "Restart…"),
    (Action::Requeue, "requeue", "Requeue…"),
    (Action::Cancel, "cancel", "Cancel…"),
    (Action::Purge, "purge", "Delete…"),
];

/// Redacted jobs, each with its saga.
pub(super) struct JobTable {
    rows: Vec<(Listed, Saga)>,
    /// Whether some of the jobs died of a failed step, which takes further queries to find out.
    pub(super) offers_restart: bool,
}

/// The optional columns that any row needs.
#[derive(Clone, Copy)]
struct Columns {
    checkboxes: bool,
    groups: bool,
    details: bool,
    payloads: bool,
}

impl JobTable {
    pub(super) async fn new(dashboard: &Dashboard, jobs: Vec<Listed>) -> alkstore::Result<Self> {
        let privacy = dashboard.opts.privacy;
        let mut rows = Vec::new();
        for mut listed in jobs {
            listed.job = privacy.job(listed.job);
            if let Some(failing) = &mut listed.failing {
                failing.error = privacy.text(&failing.error).to_owned();
            }
            let saga = Saga::read(&dashboard.store, &listed.job).await?;
            rows.push((listed, saga));
        }
        Ok(Self {
            rows,
            offers_restart: false,
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Rows can only be selected if `list`, the page to return to, is given.
    pub(super) fn show(&self, dashboard: &Dashboard, list: Option<&ListQuery>, now: i64) -> Markup {
        if self.is_empty() {
            return html! {};
        }
        let is_offered = |action: Action| {
            dashboard.opts.allow_changes
                && (action != Action::Restart || self.offers_restart)
                && (dashboard.store.engine().has_runs()
                    || matches!(action, Action::Requeue | Action::Purge))
                && self
                    .rows
                    .iter()
                    .any(|(listed, _)| selection::applies(action, listed))
        };
        let actions = Vec::from_iter(
            ACTIONS
                .into_iter()
                .filter(|(action, ..)| is_offered(*action)),
        );
        let details = Vec::from_iter(
            self.rows
                .iter()
                .map(|(listed, saga)| details(listed, saga, now)),
        );
        let is_shown = !dashboard.opts.privacy.hides();
        let columns = Columns {
            checkboxes: list.is_some() && !actions.is_empty(),
            groups: is_shown
                && self
                    .rows
                    .iter()
                    .any(|(listed, _)| listed.job.group.is_some()),
            details: details.iter().any(|cell| !cell.0.is_empty()),
            payloads: is_shown,
        };
        let table = html! { div.card.flush { table.jobs {
            thead { tr {
                @if columns.checkboxes { td.check { input #all type="checkbox" aria-label="Select all jobs on this page" hidden; } }
                th.job scope="col" { "Job" }
                th.status scope="col" { "State" }
                @if columns.groups { th.group scope="col" { "Group" } }
                @if columns.details { th.what scope="col" { "Error or wait" } }
                @if columns.payloads { th.payload scope="col" { "Payload" } }
                th.tries.number scope="col" { "Tries" }
                th.when.number scope="col" { "When" }
            } }
            tbody { @for ((listed, _), details) in self.rows.iter().zip(details) { (row(listed, &details, columns, list, now)) } }
        } } };
        let Some(list) = list.filter(|_| columns.checkboxes) else {
            return table;
        };
        html! { form #selection action="selection" autocomplete="off" {
            (hidden_field("queue", &list.name))
            (list.back_field())
            (table)
            div.buttons {
                span #selected role="status" { "Selected jobs:" }
                @for (action, name, label) in actions {
                    button.danger[matches!(action, Action::Cancel | Action::Purge)] name="action" value=(name) { (label) }
                }
            }
        } }
    }
}

fn row(
    listed: &Listed,
    details: &Markup,
    columns: Columns,
    list: Option<&ListQuery>,
    now: i64,
) -> Markup {
    let job = &listed.job;
    html! { tr {
        @if columns.checkboxes { td.check {
            input type="checkbox" name="job" value=(selection::token(job)) aria-label={ "Select job " (job.id) };
        } }
        th.job scope="row" { a href=(job_link(job.id)) {
            @if let Some(key) = job.unique_key.as_ref().filter(|_| columns.payloads) { span.note { (job.id) } " " (text(key)) }
            @else { "Job " (job.id) }
        } }
        td.status { (badge(listed.status)) }
        @if columns.groups { td.group { @if let Some(group) = &job.group {
            @if let Some(list) = list { a href=(list.with_group(group).link(Tab::All)) { (text(group)) } } @else { (text(group)) }
        } } }
        @if columns.details { td.what { (details) } }
        @if columns.payloads { td.payload { code { (text(&String::from_utf8_lossy(&job.payload))) } } }
        td.tries.number { @match &listed.failing {
            // A step's tries don't count against the job's attempts.
            Some(failing) if listed.wait.is_some() => { (failing.tries) }
            _ if job.attempts == 0 => {}
            _ => { (job.attempts) " of " (job.max_attempts) }
        } }
        td.when.number { (when(listed, now)) }
    } }
}

/// Says what a job is doing or waiting for, the most telling part first.
fn details(listed: &Listed, saga: &Saga, now: i64) -> Markup {
    let Listed {
        job, wait, failing, ..
    } = listed;
    let cell = |value: &str| text_up_to(value, MAX_CELL_CHARS);
    let rolled_back = saga
        .summary(job)
        .filter(|_| alkstore_diagnosis::sagas::is_rolled_back(job));
    let parts = [
        rolled_back.as_deref().map(cell),
        match (failing, wait, &job.last_error) {
            (Some(failing), ..) => Some(html! {
                span.warn { (cell(&failing.error)) }
                @if let Some(step) = &failing.step { " in step " (text(step)) }
                ", for " (duration(now.saturating_sub(failing.since).max(0)))
            }),
            (_, Some(wait), _) => Some(html! {
                (cell(&waits::describe(wait, now)))
                @if let Some(error) = &job.last_error { " · earlier: " span.bad { (text(error)) } }
            }),
            (_, _, Some(error)) => {
                Some(html! { span.bad[job.state == JobState::Dead] { (cell(error)) } })
            }
            _ => None,
        },
        jobs::progress(job).as_deref().map(cell),
        job.worker_id
            .as_ref()
            .filter(|_| job.state == JobState::Processing)
            .map(|worker| html! { "on " (text(worker)) }),
        job.compensates()
            .map(|id| html! { "undoes workflow " (id) }),
        saga.summary(job)
            .filter(|_| rolled_back.is_none())
            .as_deref()
            .map(cell),
    ];
    html! { @for (index, part) in parts.into_iter().flatten().enumerate() { @if index > 0 { " · " } (part) } }
}

fn when(
    Listed {
        job, wait, status, ..
    }: &Listed,
    now: i64,
) -> Markup {
    match (job.died_at.or(job.done_at), status) {
        (Some(ended), _) => ago(ended, now),
        (_, Status::Lapsed) => html! { "lease expired" },
        (_, Status::Processing) => {
            html! { "for " (duration(now.saturating_sub(job.claimed_at.unwrap_or(now)).max(0))) }
        }
        (_, Status::Waiting) if job.fan_in.is_some() => html! { "after its members" },
        _ if job.run_at <= now => ago(job.run_at, now),
        _ => {
            html! { time datetime=(time(job.run_at)) title=(time(job.run_at)) { (waits::due_in(job, wait.as_ref(), now)) } }
        }
    }
}
