//! A job's page: its key, state and explanation first, then its history, and last the controls that end it.

mod controls;
mod explanation;

use alkstore::{BoxedStore, FanIn, Job, JobState};
use alkstore_diagnosis::children::Excerpt;
use alkstore_diagnosis::output::{store_now, time, truncate};
use alkstore_diagnosis::requests::Effect;
use alkstore_diagnosis::sagas::{self, Saga};
use alkstore_diagnosis::scan::Listed;
use alkstore_diagnosis::why::Question;
use alkstore_diagnosis::workflows::Workflow;
use alkstore_diagnosis::{fan_ins, jobs, repair};
use axum::http::StatusCode;
use maud::{Markup, html};
use serde::Deserialize;

use self::controls::Controls;
use super::json::pretty;
use super::list_query::{ListQuery, Tab};
use super::page::{Page, Params, RequestContext, job_link, or_error};
use super::timeline::Timeline;
use super::value::{self, Values};
use super::widgets::{ago, badge, text};
use super::{Dashboard, workflow};
use crate::Result;

/// A value of up to this size fits on the screen, so it starts out open.
const MAX_OPEN_BYTES: usize = 1000;

/// The library's own headers, whose meaning the page shows in words.
const INTERNAL_HEADERS: [&str; 6] = [
    "alkstore-called",
    "alkstore-saga",
    "alkstore-saga-child",
    "alkstore-compensates",
    "alkstore-continuation",
    "alkstore-standalone",
];

#[derive(Deserialize)]
pub(super) struct JobQuery {
    id: i64,
    /// The job's queue, if known, which saves searching the others.
    queue: Option<String>,
    /// If present, the payload is shown even if it is long.
    payload: Option<String>,
    /// If present, the output is shown even if it is long.
    output: Option<String>,
    /// The action that was just applied, for the confirmation message.
    done: Option<String>,
    /// What a cancellation request has just done.
    effect: Option<Effect>,
    /// Present in our own links. See [`job_link`].
    seen: Option<String>,
    /// The last step to show, counted from 1.
    until: Option<usize>,
}

pub(super) async fn show(
    RequestContext { dashboard, base }: RequestContext,
    Params(query): Params<JobQuery>,
) -> Page {
    let found = or_error!(
        base,
        jobs::find::by_id(&dashboard.store, query.queue.as_deref(), query.id).await
    );
    let Some(job) = found else {
        return missing(&query, base);
    };
    or_error!(base, page(&dashboard, &query, job, base.clone()).await)
}

fn missing(query: &JobQuery, base: String) -> Page {
    let title = format!("Job {}", query.id);
    // A signal or cancellation often ends the workflow before the browser gets here.
    if query.seen.is_some() || query.done.is_some() {
        let message = workflow::message(query.done.as_deref(), query.effect, None);
        return Page::new(
            title,
            base,
            html! { (message) p.notice { "This job is no longer stored: " (jobs::NOT_FOUND_HINT) "." } },
        );
    }
    let message = format!("There is no job {}: {}.", query.id, jobs::NOT_FOUND_HINT);
    Page::error(StatusCode::NOT_FOUND, base, &message)
}

async fn page(dashboard: &Dashboard, query: &JobQuery, job: Job, base: String) -> Result<Page> {
    let (store, privacy) = (&dashboard.store, dashboard.opts.privacy);
    let workflow = &Workflow::of(store, &job).await?;
    let now = store_now(store).await?;
    let answer = Question {
        store,
        job: &job,
        workflow,
        privacy,
        now,
    }
    .answer()
    .await?;
    let Listed { job, status, .. } = Listed::new(job.clone(), workflow.wait(&job).cloned(), now);
    let job = &privacy.job(job);
    let fan_in = fan_ins::for_job(store, job).await?;
    let parent = match &fan_in {
        Some(fan_in) => fan_in.run_id,
        None => fan_ins::former_parent(store, job).await?,
    };
    let (parent, undoes) = (
        relative(store, parent).await?,
        relative(store, job.compensates()).await?,
    );
    let timeline = Timeline::read(dashboard, job, workflow, query.until, now).await?;
    let requeue_warning = repair::death_handler_warning(store, &job.queue).await?;
    let controls = Controls {
        dashboard,
        job,
        workflow,
        requeue_warning,
    };
    let (list, values) = (ListQuery::of(&job.queue), &mut Values::new(job));
    let content = html! {
        div.subtitle {
            span { "Job " (job.id) " in " a href=(list.link(Tab::All)) { bdi { (job.queue) } } }
            @if let Some(group) = job.group.as_ref().filter(|_| !privacy.hides()) {
                span { "group " a href=(list.with_group(group).link(Tab::All)) { (text(group)) } }
            }
            span { "enqueued " (ago(job.created_at, now)) }
            @if let Some(parent) = parent { span { "Parent: " (parent) } }
            @if let Some(undoes) = undoes { span { "Undoes: " (undoes) } }
        }
        (workflow::message(query.done.as_deref(), query.effect, Some(job)))
        @if query.done.is_some() { p { "Reload this page to see what happens next." } }
        (explanation::show(job, &answer, dashboard.opts.allow_changes))
        @if sagas::is_in_doubt(job) {
            p.notice.bad { "This workflow is in doubt: its point of no return has begun, and may have taken effect." }
        }
        (controls.repairs(now))
        (timeline.show(values))
        @if let Some(fan_in) = &fan_in { (fan_in_progress(job, fan_in)) }
        h2 { "Payload" }
        @if privacy.hides() { p.empty { "Job data is hidden on this dashboard." } }
        @else { (data(values, "payload", &job.payload, query.payload.is_some())) }
        @if let Some(output) = &job.output { h2 { "Output" } (data(values, "output", output, query.output.is_some())) }
        h2 { "Details" }
        (details(job, workflow, values, now))
        (controls.others())
    };
    let key = job.unique_key.as_deref().filter(|_| !privacy.hides());
    let title = key.map_or_else(|| format!("Job {}", job.id), |key| truncate(key, 120));
    let badges =
        html! { (badge(status)) @if sagas::is_rolled_back(job) { span.badge { "rolled back" } } };
    Ok(Page::new(title, base, content).with_badge(badges))
}

/// Names another workflow, with a link if it is still stored.
async fn relative(store: &BoxedStore, id: Option<i64>) -> Result<Option<Markup>> {
    let Some(id) = id else {
        return Ok(None);
    };
    let is_stored = jobs::find::by_id(store, None, id).await?.is_some();
    Ok(Some(
        html! { @if is_stored { a href=(job_link(id)) { "Workflow " (id) } } @else { "Workflow " (id) ", no longer stored" } },
    ))
}

fn fan_in_progress(job: &Job, fan_in: &FanIn) -> Markup {
    html! {
        h2 { "Fan-in" }
        div.live {
            p { progress aria-label="Finished members" max=(fan_in.members.max(1)) value=(fan_in.ended()) {} " " (fan_ins::progress(fan_in)) "." }
            @if fan_in.run_id.is_none() && fan_in.job != job.id {
                p { "This job is a member. " a href=(job_link(fan_in.job)) { "Job " (fan_in.job) } " follows." }
            }
        }
    }
}

fn data(values: &mut Values<'_>, part: &str, json: &[u8], is_requested: bool) -> Markup {
    // Indentation can make deeply nested JSON 60 times as long.
    let is_short = json.len() <= MAX_OPEN_BYTES && pretty(json).len() <= 3 * MAX_OPEN_BYTES;
    if is_requested || is_short {
        value::whole(Some(part), json)
    } else {
        values.show(part, &Excerpt::of(json))
    }
}

fn details(job: &Job, workflow: &Workflow, values: &mut Values<'_>, now: i64) -> Markup {
    const MAX_FIELD_CHARS: usize = 2000;
    let id_label = if workflow.is_plain_requeue(job) {
        "Original id"
    } else {
        "Workflow id"
    };
    let end_label = if job.state == JobState::Cancelled {
        "Cancelled"
    } else {
        "Done"
    };
    let last_error = jobs::last_error(job);
    let long_error = last_error
        .as_ref()
        .filter(|error| error.len() > MAX_FIELD_CHARS);
    let fields = [
        ("Stored state", Some(job.state.to_string())),
        ("Saga", Saga::new(job, &workflow.steps).summary(job)),
        ("Unique key", job.unique_key.clone()),
        ("Waits for", workflow.waits_for(job, now)),
        (
            "Last error",
            last_error.clone().filter(|_| long_error.is_none()),
        ),
        (
            "Attempts",
            Some(format!("{} of {}", job.attempts, job.max_attempts)),
        ),
        ("Priority", Some(job.priority.to_string())),
        ("Enqueued", Some(time(job.created_at))),
        ("Ready", Some(time(job.run_at))),
        ("Expires", job.expires_at.map(time)),
        ("Worker", job.worker_id.clone()),
        ("Claimed until", job.claim_expires_at.map(time)),
        ("Died", job.died_at.map(time)),
        ("Group", job.group.clone()),
        (id_label, job.run_id.map(|id| id.to_string())),
        ("Progress", jobs::progress(job)),
        (end_label, job.done_at.map(time)),
        ("Kept until", job.kept_until.map(time)),
    ];
    html! { dl.details {
        @if let Some(error) = long_error { dt { "Last error" } dd { (values.show("error", &Excerpt::of(error.as_bytes()))) } }
        @for (name, value) in &fields { @if let Some(value) = value { dt { (name) } dd { (truncate(value, MAX_FIELD_CHARS)) } } }
        (headers(job, values))
    } }
}

/// Lists the headers, or shows them as one value if they are long.
fn headers(job: &Job, values: &mut Values<'_>) -> Markup {
    let json = serde_json::to_vec(&job.headers).unwrap_or_default();
    if json.len() > MAX_OPEN_BYTES {
        return html! { dt { "Headers" } dd { (values.show("headers", &Excerpt::of(&json))) } };
    }
    html! { @for (name, value) in job.headers.iter() { @if !INTERNAL_HEADERS.contains(&name) {
        dt { "Header " code { (name) } } dd { (value) }
    } } }
}
