//! Form handlers that modify jobs and queues. On success, they redirect to the queue's page.

use alkstore::__tools::Totals;
use alkstore::{BoxedEngine, BoxedStore, Queue};
use alkstore_diagnosis::bulk::{Action, BulkOpts, Request, Selection};
use alkstore_diagnosis::{label, sagas};
use axum::Form;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;

use super::page::{Page, RequestContext};
use super::{audit, bulk, list_query, search};
use crate::Result;

/// Maximum number of jobs that one request changes. The queue's page then offers to continue.
pub(super) const MAX_JOBS: u64 = 10_000;

#[derive(Deserialize)]
pub(super) struct Change {
    queue: String,
    /// The job to change. If absent, requeue and purge apply to the dead jobs matching `error`.
    id: Option<i64>,
    /// Selects jobs whose last error contains this text.
    #[serde(default)]
    error: String,
    /// The list to return to, if the change came from one of its rows.
    back: Option<String>,
}

impl Change {
    async fn apply_to_dead(&self, store: &BoxedStore, action: Action) -> Result<Changed> {
        let selection = Selection {
            ids: self.id.as_slice(),
            error: self.id.is_none().then_some(self.error.as_str()),
            ..Selection::default()
        };
        let opts = BulkOpts {
            limit: MAX_JOBS,
            ..BulkOpts::new(action)
        };
        let report = Request {
            store,
            label: &self.queue,
            opts,
            selection,
        }
        .run()
        .await?;
        Ok(match report.new_ids.into_values().next() {
            Some(id) => Changed::RequeuedAs(id),
            None => Changed::Dead(report.totals),
        })
    }
}

/// Where to redirect after a change.
struct Confirmation {
    /// The tab of the queue's page, unless the form names a list to return to.
    state: &'static str,
    /// Selects the confirmation message.
    done: &'static str,
}

/// What a change did.
enum Changed {
    Count(u64),
    /// What became of the selected dead jobs. More may remain.
    Dead(Totals),
    RequeuedAs(i64),
    /// The cancel was refused for this reason.
    Spared(&'static str),
}

/// Runs `apply`, then redirects to the queue's page.
async fn change(
    RequestContext { dashboard, base }: RequestContext,
    change: &Change,
    Confirmation { state, done }: Confirmation,
    apply: impl AsyncFnOnce(Queue<BoxedEngine>) -> Result<Changed>,
) -> Response {
    if dashboard.opts.privacy.hides() && !change.error.is_empty() {
        return search::rejection(base).into_response();
    }
    let changed = async { apply(label::queue(&dashboard.store, &change.queue)?).await };
    match changed.await {
        Ok(changed) => {
            let mut skipped = None;
            let (count, detail) = match changed {
                Changed::Count(count) => (count, None),
                Changed::Dead(totals) => {
                    skipped = bulk::encode_skipped(&totals);
                    (
                        totals.changed,
                        change.id.is_none().then(|| ("error", change.error.clone())),
                    )
                }
                Changed::RequeuedAs(id) => (1, Some(("new", id.to_string()))),
                Changed::Spared(reason) => {
                    return Page::error(StatusCode::CONFLICT, base, reason).into_response();
                }
            };
            let shown = count.to_string();
            let mut confirmation = vec![("done", done), ("count", shown.as_str())];
            confirmation.extend(detail.as_ref().map(|(name, value)| (*name, value.as_str())));
            confirmation.extend(skipped.as_deref().map(|skipped| ("skipped", skipped)));
            let tab = format!("queue?state={state}");
            let back = change.back.as_deref().unwrap_or(&tab);
            audit::counted(
                count,
                list_query::redirect(&base, &change.queue, back, &confirmation),
            )
        }
        Err(error) => {
            let error = format!("{error:#}");
            Page::error(StatusCode::SERVICE_UNAVAILABLE, base, &error).into_response()
        }
    }
}

pub(super) async fn requeue(visit: RequestContext, Form(form): Form<Change>) -> Response {
    let confirmation = Confirmation {
        state: "dead",
        done: "requeued",
    };
    let store = visit.dashboard.store.clone();
    change(visit, &form, confirmation, async |_| {
        form.apply_to_dead(&store, Action::Requeue).await
    })
    .await
}

pub(super) async fn purge(visit: RequestContext, Form(form): Form<Change>) -> Response {
    let confirmation = Confirmation {
        state: "dead",
        done: "purged",
    };
    let store = visit.dashboard.store.clone();
    change(visit, &form, confirmation, async |_| {
        form.apply_to_dead(&store, Action::Purge).await
    })
    .await
}

pub(super) async fn cancel(visit: RequestContext, Form(form): Form<Change>) -> Response {
    let confirmation = Confirmation {
        state: "all",
        done: "cancelled",
    };
    change(visit, &form, confirmation, async |queue| {
        let id = form.id.ok_or("the form is missing a job id")?;
        let was_cancelled = queue.cancel_running(id).await?;
        if !was_cancelled && let Some(reason) = sagas::why_spared(&queue, id).await? {
            return Ok(Changed::Spared(reason));
        }
        Ok(Changed::Count(was_cancelled.into()))
    })
    .await
}

pub(super) async fn pause(visit: RequestContext, Form(form): Form<Change>) -> Response {
    let confirmation = Confirmation {
        state: "all",
        done: "paused",
    };
    change(visit, &form, confirmation, async |queue| {
        Ok(Changed::Count(queue.pause().await?.into()))
    })
    .await
}

pub(super) async fn resume(visit: RequestContext, Form(form): Form<Change>) -> Response {
    let confirmation = Confirmation {
        state: "all",
        done: "resumed",
    };
    change(visit, &form, confirmation, async |queue| {
        Ok(Changed::Count(queue.resume().await?.into()))
    })
    .await
}
