//! The requests of the service.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use alkstore::Waited;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::Deserialize;
use serde_json::json;

use super::{App, Export, Imported, Order, Shop};

/// Creates the routes of the service.
pub fn router<E: Shop>(app: Arc<App<E>>) -> Router {
    Router::new()
        .route("/orders", post(create_order::<E>))
        .route("/checkouts", post(start_checkout::<E>))
        .route("/checkouts/{id}/paid", post(confirm_payment::<E>))
        .route("/customers/{name}", get(read_customer::<E>))
        .route("/customers/{name}/exports", post(start_export::<E>))
        .route("/exports/{id}", get(read_export::<E>))
        .route("/customers/{name}/imports", post(start_import::<E>))
        .route("/imports/{id}", get(read_import::<E>))
        // Independent of the database: a restart would not bring it back.
        .route("/health", get(async || "ok"))
        .with_state(app)
}

async fn create_order<E: Shop>(
    State(app): State<Arc<App<E>>>,
    Json(mut order): Json<Order>,
) -> Result<Response, Failed> {
    if !order.is_valid() {
        return Ok(StatusCode::UNPROCESSABLE_ENTITY.into_response());
    }
    let mut tx = app.store.begin_tx().await?;
    app.place(&mut tx, &mut order).await?;
    tx.commit().await?;
    Ok((StatusCode::CREATED, Json(order)).into_response())
}

async fn start_checkout<E: Shop>(
    State(app): State<Arc<App<E>>>,
    Json(order): Json<Order>,
) -> Result<Response, Failed> {
    if !order.is_valid() {
        return Ok(StatusCode::UNPROCESSABLE_ENTITY.into_response());
    }
    let id = app.checkouts.job(&order).send().await?;
    Ok((StatusCode::ACCEPTED, Json(json!({ "checkout": id }))).into_response())
}

/// The partner's webhook. It may come before the checkout waits for it.
async fn confirm_payment<E: Shop>(
    State(app): State<Arc<App<E>>>,
    Path(id): Path<i64>,
) -> Result<StatusCode, Failed> {
    Ok(match app.checkouts.signal(id, "paid", &()).await? {
        true => StatusCode::NO_CONTENT,
        false => StatusCode::NOT_FOUND,
    })
}

async fn read_customer<E: Shop>(
    State(app): State<Arc<App<E>>>,
    Path(name): Path<String>,
) -> Result<Response, Failed> {
    Ok(match E::customer(&app.pool, &name).await? {
        Some(customer) => Json(customer).into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    })
}

async fn start_export<E: Shop>(
    State(app): State<Arc<App<E>>>,
    Path(customer): Path<String>,
) -> Result<Response, Failed> {
    let id = app.exports.job(&Export { customer }).send().await?;
    let location = [("location", format!("/exports/{id}"))];
    Ok((StatusCode::ACCEPTED, location).into_response())
}

#[derive(Deserialize)]
struct ExportQuery {
    /// Seconds to wait for the result.
    #[serde(default)]
    wait: u64,
}

/// Answers with the result of an export, or with its progress. Any instance may be running it.
async fn read_export<E: Shop>(
    State(app): State<Arc<App<E>>>,
    Path(id): Path<i64>,
    Query(query): Query<ExportQuery>,
) -> Result<Response, Failed> {
    let timeout = Duration::from_secs(query.wait.min(5));
    Ok(match app.exports.wait(id, timeout).await? {
        Waited::Done(job) => Json(job.output_as::<Vec<Order>>()?).into_response(),
        Waited::Live(job) => {
            let exported = job.progress_as::<usize>()?.unwrap_or(0);
            (StatusCode::ACCEPTED, Json(json!({ "exported": exported }))).into_response()
        }
        Waited::Dead(job) => Failed(job.last_error.unwrap_or_default()).into_response(),
        _ => StatusCode::NOT_FOUND.into_response(),
    })
}

/// Sends a job for each order, and one that follows them all.
async fn start_import<E: Shop>(
    State(app): State<Arc<App<E>>>,
    Path(by): Path<String>,
    Json(orders): Json<Vec<Order>>,
) -> Result<Response, Failed> {
    let imported = Imported { by };
    let import = app.rows.each(&orders).then(app.imports.job(&imported));
    let location = [("location", format!("/imports/{}", import.send().await?.id))];
    Ok((StatusCode::ACCEPTED, location).into_response())
}

/// Answers with the progress of an import, until its summary is sent.
async fn read_import<E: Shop>(
    State(app): State<Arc<App<E>>>,
    Path(id): Path<i64>,
) -> Result<Response, Failed> {
    Ok(match app.store.fan_in(id).await? {
        Some(rows) => Json(json!({ "rows": rows.members, "ended": rows.ended() })).into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    })
}

/// An error that ends a request. Every error converts to it.
struct Failed(String);

impl<X: Display> From<X> for Failed {
    fn from(error: X) -> Self {
        Self(format!("{error:#}"))
    }
}

impl IntoResponse for Failed {
    fn into_response(self) -> Response {
        eprintln!("a request failed: {}", self.0);
        StatusCode::INTERNAL_SERVER_ERROR.into_response()
    }
}
