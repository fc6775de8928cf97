//! A mock of a third-party service that sends bills and charges cards. It runs in the shop's
//! process to keep the example self-contained.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Json, Router, routing};
use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::{BoxError, Order};

/// The mock partner, which records the bills it receives.
#[derive(Clone, Default)]
pub struct Partner(Arc<Mutex<Bills>>);

#[derive(Default)]
struct Bills {
    requests: u64,
    orders: Vec<i64>,
}

impl Partner {
    /// Creates the partner's routes.
    pub fn router(&self) -> Router {
        Router::new()
            .route("/bills", routing::post(receive))
            .route("/charges", routing::post(async || StatusCode::ACCEPTED))
            .with_state(self.clone())
    }

    /// Returns the ids of the billed orders, in arrival order.
    #[must_use]
    pub fn billed(&self) -> Vec<i64> {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .orders
            .clone()
    }
}

/// Records a bill, ignoring duplicates. Every third request fails, starting with the first.
async fn receive(State(partner): State<Partner>, Json(order): Json<Order>) -> StatusCode {
    let mut bills = partner.0.lock().unwrap_or_else(PoisonError::into_inner);
    bills.requests += 1;
    if bills.requests % 3 == 1 {
        return StatusCode::SERVICE_UNAVAILABLE;
    }
    if !bills.orders.contains(&order.id) {
        bills.orders.push(order.id);
    }
    StatusCode::NO_CONTENT
}

/// Posts JSON and returns the status code. A real service would use an HTTP client library.
pub async fn post<T: Serialize + Sync>(
    to: SocketAddr,
    path: &str,
    value: &T,
) -> Result<u16, BoxError> {
    let body = serde_json::to_string(value)?;
    let request = format!(
        "POST {path} HTTP/1.1\r\nhost: {to}\r\nconnection: close\r\n\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut stream = TcpStream::connect(to).await?;
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let status = response
        .split(' ')
        .nth(1)
        .ok_or("the response has no status")?;
    Ok(status.parse()?)
}
