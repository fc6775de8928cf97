//! The shop's HTTP API.

use std::fmt::Display;
use std::time::Duration;

use alkstore::{Engine, SignalOutcome, Waited};
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::Deserialize;
use serde_json::json;

use super::checkout::PAID;
use super::{App, CHECKOUTS, EXPORTS, Export, IMPORTS, Imported, Order, ROWS, shop};

/// Creates the routes of the service.
pub fn router<E: Engine>(app: App<E>) -> Router {
    Router::new()
        .route("/orders", post(create_order::<E>))
        .route("/checkouts", post(start_checkout::<E>))
        .route("/checkouts/{id}/paid", post(confirm_payment::<E>))
        .route("/customers/{name}", get(read_customer::<E>))
        .route("/customers/{name}/exports", post(start_export::<E>))
        .route("/exports/{id}", get(read_export::<E>))
        .route("/customers/{name}/imports", post(start_import::<E>))
        .route("/imports/{id}", get(read_import::<E>))
        // Don't check the database here. Restarting this service wouldn't fix a database outage.
        .route("/health", get(async || "ok"))
        .with_state(app)
}

async fn create_order<E: Engine>(
    State(app): State<App<E>>,
    Json(mut order): Json<Order>,
) -> Result<Response, InternalError> {
    if !order.is_valid() {
        return Ok(StatusCode::UNPROCESSABLE_ENTITY.into_response());
    }
    let mut tx = app.store.begin_tx().await?;
    app.place(&mut tx, &mut order).await?;
    tx.commit().await?;
    Ok((StatusCode::CREATED, Json(order)).into_response())
}

async fn start_checkout<E: Engine>(
    State(app): State<App<E>>,
    Json(order): Json<Order>,
) -> Result<Response, InternalError> {
    if !order.is_valid() {
        return Ok(StatusCode::UNPROCESSABLE_ENTITY.into_response());
    }
    let id = app.store.queue_of(CHECKOUTS).job(&order).send().await?;
    Ok((StatusCode::ACCEPTED, Json(json!({ "checkout": id }))).into_response())
}

/// Handles the payment webhook. Signals are stored, so it can safely arrive before the checkout
/// workflow starts waiting, or while the workflow is dead.
async fn confirm_payment<E: Engine>(
    State(app): State<App<E>>,
    Path(id): Path<i64>,
) -> Result<StatusCode, InternalError> {
    let checkout = app.store.queue_of(CHECKOUTS).workflow(id);
    Ok(match checkout.signal(PAID, &()).await? {
        SignalOutcome::NotFound => StatusCode::NOT_FOUND,
        _ => StatusCode::NO_CONTENT,
    })
}

async fn read_customer<E: Engine>(
    State(app): State<App<E>>,
    Path(name): Path<String>,
) -> Result<Response, InternalError> {
    Ok(match shop::customer(&app.store, &name).await? {
        Some(customer) => Json(customer).into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    })
}

async fn start_export<E: Engine>(
    State(app): State<App<E>>,
    Path(customer): Path<String>,
) -> Result<Response, InternalError> {
    let exports = app.store.queue_of(EXPORTS);
    let id = exports.job(&Export { customer }).send().await?;
    let location = [("location", format!("/exports/{id}"))];
    Ok((StatusCode::ACCEPTED, location).into_response())
}

#[derive(Deserialize)]
struct ExportQuery {
    /// Seconds to wait for the result.
    #[serde(default)]
    wait: u64,
}

/// Returns an export's result, or its progress if unfinished, whichever instance runs the job.
async fn read_export<E: Engine>(
    State(app): State<App<E>>,
    Path(id): Path<i64>,
    Query(query): Query<ExportQuery>,
) -> Result<Response, InternalError> {
    let timeout = Duration::from_secs(query.wait.min(5));
    Ok(match app.store.queue_of(EXPORTS).wait(id, timeout).await? {
        Waited::Done(job) => Json(job.output_as::<Vec<Order>>()?).into_response(),
        Waited::Live(job) => {
            let exported = job.progress_as::<usize>()?.unwrap_or(0);
            (StatusCode::ACCEPTED, Json(json!({ "exported": exported }))).into_response()
        }
        Waited::Dead(job) => InternalError(job.last_error.unwrap_or_default()).into_response(),
        _ => StatusCode::NOT_FOUND.into_response(),
    })
}

/// Starts a fan-in: one job per order, and a follow-up job that runs when they have all finished.
async fn start_import<E: Engine>(
    State(app): State<App<E>>,
    Path(by): Path<String>,
    Json(orders): Json<Vec<Order>>,
) -> Result<Response, InternalError> {
    let imported = Imported { by };
    let (rows, imports) = (app.store.queue_of(ROWS), app.store.queue_of(IMPORTS));
    let import = rows.each(&orders).then(imports.job(&imported));
    let location = [("location", format!("/imports/{}", import.send().await?.id))];
    Ok((StatusCode::ACCEPTED, location).into_response())
}

/// Returns an import's progress, or 404 once its follow-up job has completed.
async fn read_import<E: Engine>(
    State(app): State<App<E>>,
    Path(id): Path<i64>,
) -> Result<Response, InternalError> {
    Ok(match app.store.fan_in(id).await? {
        Some(rows) => Json(json!({ "rows": rows.members, "ended": rows.ended() })).into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    })
}

/// Converts any error into a 500 response.
struct InternalError(String);

impl<X: Display> From<X> for InternalError {
    fn from(error: X) -> Self {
        Self(format!("{error:#}"))
    }
}

impl IntoResponse for InternalError {
    fn into_response(self) -> Response {
        eprintln!("a request failed: {}", self.0);
        StatusCode::INTERNAL_SERVER_ERROR.into_response()
    }
}
