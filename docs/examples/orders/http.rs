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

use super::{App, Export, Order, Shop};

/// Creates the routes of the service.
pub fn router<E: Shop>(app: Arc<App<E>>) -> Router {
    Router::new()
        .route("/orders", post(create_order::<E>))
        .route("/customers/{name}", get(read_customer::<E>))
        .route("/customers/{name}/exports", post(start_export::<E>))
        .route("/exports/{id}", get(read_export::<E>))
        // Independent of the database: a restart would not bring it back.
        .route("/health", get(async || "ok"))
        .with_state(app)
}

/// Inserts an order. Its job, event and message commit with it, or not at all.
async fn create_order<E: Shop>(
    State(app): State<Arc<App<E>>>,
    Json(mut order): Json<Order>,
) -> Result<Response, Failed> {
    // The name is a key in the database, which has no empty ones, and none with control characters.
    let name = &order.customer;
    if name.trim().is_empty()
        || name.len() > 100
        || name.contains(char::is_control)
        || order.cents < 0
    {
        return Ok(StatusCode::UNPROCESSABLE_ENTITY.into_response());
    }
    let mut tx = app.store.begin_tx().await?;
    order.id = E::insert_order(tx.connection(), &order).await?;
    app.packing.job(&order).send_tx(&mut tx).await?;
    app.bills.job(&order).group(name).send_tx(&mut tx).await?;
    app.orders.event(&order).key(name).send_tx(&mut tx).await?;
    tx.commit().await?;
    Ok((StatusCode::CREATED, Json(order)).into_response())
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
