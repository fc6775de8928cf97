//! The search box on every page, which finds a job by its exact id or key, or a group by its name.

use std::collections::BTreeSet;

use alkstore::engine::Operate as _;
use alkstore::{BoxedStore, Job};
use alkstore_diagnosis::jobs::NOT_FOUND_HINT;
use alkstore_diagnosis::jobs::find::{by_id, by_id_or_key};
use alkstore_diagnosis::label;
use alkstore_diagnosis::output::{store_now, truncate};
use alkstore_diagnosis::scan::Sample;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Redirect, Response};
use maud::{Markup, html};
use serde::Deserialize;

use super::list_query::{ListQuery, Tab};
use super::page::{Page, Params, RequestContext, error_page, failed, link};
use super::widgets::text;
use super::{Dashboard, search};
use crate::Result;

/// Groups have no index, and each queue's sample takes several queries.
const MAX_SAMPLED_QUEUES: usize = 24;

#[derive(Deserialize)]
pub(super) struct FindQuery {
    text: String,
}

#[derive(Default)]
struct Found {
    jobs: Vec<Job>,
    /// The queues that have a group of this name, each with the group's exact name.
    groups: Vec<(String, String)>,
    /// The queues that may have such a group among the jobs that we didn't examine.
    unfinished: Vec<String>,
}

pub(super) async fn show(
    RequestContext { dashboard, base }: RequestContext,
    Params(query): Params<FindQuery>,
) -> Response {
    let wanted = query.text.trim();
    let hides = dashboard.opts.privacy.hides();
    let found = match wanted.parse::<i64>() {
        _ if !hides => find(&dashboard, wanted).await,
        // A key can be a number too, so even a number must only be looked up as an id.
        Ok(id) => (by_id(&dashboard.store, None, id).await).map(|job| Found {
            jobs: Vec::from_iter(job),
            ..Found::default()
        }),
        Err(_) => return search::rejection(base).into_response(),
    };
    let found = match found {
        Ok(found) => found,
        Err(error) => return failed(base, &error),
    };
    let redirect = |link: String| Redirect::to(&format!("{base}{link}")).into_response();
    match (&found.jobs[..], &found.groups[..], &found.unfinished[..]) {
        ([], [], []) => {
            let what = if hides { "id" } else { "id, key or group" };
            let wanted = truncate(wanted, 80);
            let message =
                format!("No job has exactly the {what} \"{wanted}\". Note that {NOT_FOUND_HINT}.");
            error_page(StatusCode::NOT_FOUND, base, &message)
        }
        // A number may also be a group that the samples have missed.
        ([job], [], unfinished)
            if unfinished.is_empty() || job.unique_key.as_deref() == Some(wanted) =>
        {
            redirect(details_link(job))
        }
        ([], [(queue, group)], []) => redirect(group_link(queue, group)),
        ([], [], _) => (
            StatusCode::NOT_FOUND,
            Page::new("Not found", base, results(&found, wanted)),
        )
            .into_response(),
        _ => Page::new("Search results", base, results(&found, wanted)).into_response(),
    }
}

async fn find(dashboard: &Dashboard, wanted: &str) -> Result<Found> {
    let mut found = Found {
        jobs: by_id_or_key(&dashboard.store, None, wanted).await?,
        ..Found::default()
    };
    // A tenant's id can equal a job's id or key, so look for groups in any case.
    let mut queues = dashboard.store.engine().list_queues(i64::MAX).await?;
    queues.sort_unstable();
    found
        .add_groups(
            &dashboard.store,
            queues
                .iter()
                .map(|queue| label::from_stored(queue))
                .collect(),
            wanted,
        )
        .await?;
    Ok(found)
}

impl Found {
    async fn add_groups(
        &mut self,
        store: &BoxedStore,
        mut queues: Vec<String>,
        wanted: &str,
    ) -> Result<()> {
        self.unfinished = queues.split_off(queues.len().min(MAX_SAMPLED_QUEUES));
        let (now, budget) = (
            store_now(store).await?,
            Sample::JOBS.min(4 * Sample::JOBS / queues.len().max(1)),
        );
        for queue in queues {
            let sample = Sample::of_queue(store, &queue, budget, now).await?;
            let groups = sample
                .jobs
                .iter()
                .filter_map(|listed| listed.job.group.as_deref());
            // The search text is trimmed.
            let matches =
                BTreeSet::from_iter(groups.clone().filter(|group| group.trim() == wanted));
            self.groups.extend(
                matches
                    .iter()
                    .map(|group| (queue.clone(), (*group).to_owned())),
            );
            if matches.is_empty() && !sample.is_complete() && groups.count() > 0 {
                self.unfinished.push(queue);
            }
        }
        Ok(())
    }
}

fn details_link(job: &Job) -> String {
    link("job", &[("id", &job.id.to_string()), ("queue", &job.queue)]) + "&seen"
}

fn group_link(queue: &str, group: &str) -> String {
    ListQuery::of(queue).with_group(group).link(Tab::All)
}

fn results(found: &Found, wanted: &str) -> Markup {
    html! {
        @if found.jobs.is_empty() { p { "No job has exactly the id or key “" (text(wanted)) "”." } } @else {
            div.scroll { table {
                thead { tr { @for heading in ["Id", "Queue", "State", "Key"] { th scope="col" { (heading) } } } }
                tbody { @for job in &found.jobs { tr {
                    td { a href=(details_link(job)) { (job.id) } }
                    td { (text(&job.queue)) }
                    td { (job.state) }
                    td { (text(job.unique_key.as_deref().unwrap_or("–"))) }
                } } }
            } }
        }
        @if !found.groups.is_empty() {
            h2 { "Queues with the group “" (text(wanted)) "”" }
            p.actions { @for (queue, group) in &found.groups { a href=(group_link(queue, group)) { (text(queue)) } } }
        }
        @if !found.unfinished.is_empty() {
            p { "These queues were only searched in part for a group of that name. Select one to search further." }
            p.actions { @for queue in &found.unfinished { a href=(group_link(queue, wanted)) { (text(queue)) } } }
        }
    }
}
