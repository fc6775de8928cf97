//! Pushes a stream to browsers as server-sent events. Each event's id is its offset, which a browser's
//! `EventSource` sends back when it reconnects, to any of your instances.
//!
//! Pass the token that stops your server. A graceful shutdown waits for open responses, so one open tab
//! would otherwise hold it up. The browser then reconnects, as it also does after a database error.
//!
//! A new browser starts at `head()`, and gets that offset as its first id. Otherwise a browser that
//! reconnected before its first event would start at a later head, and skip the events in between.
//! If your page already shows some events, start from the offset at which you rendered it.
//!
//! Filter by `event.key`, so that users only see their own events.

use alkstore::{Engine, Result, StopToken, Store, StreamDef, StreamEvent};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::{Router, http::HeaderMap, routing::get};
use futures::{Stream, StreamExt, TryFutureExt, stream};

pub(super) const PAYMENTS: StreamDef<i64> = StreamDef::new("payments");

pub(super) fn routes<E: Engine>(store: Store<E>, stop: StopToken) -> Router {
    let live_payments = async move |headers: HeaderMap| {
        let last_id = headers.get("last-event-id");
        let offset = last_id.and_then(|id| id.to_str().ok()?.parse().ok());
        let messages = messages(store, offset).try_flatten_stream();
        Sse::new(messages.take_until(stop.cancelled()))
            .keep_alive(KeepAlive::default())
    };
    Router::new().route("/payments", get(live_payments))
}

async fn messages<E: Engine>(
    store: Store<E>,
    offset: Option<i64>,
) -> Result<impl Stream<Item = Result<Event>>> {
    let payments = store.stream_of(PAYMENTS);
    let start = match offset {
        Some(offset) => offset,
        None => payments.head().await?,
    };
    // A message without data only sets the id that the browser sends back.
    let first = stream::iter([Ok(Event::default().id(start.to_string()))]);
    Ok(first.chain(payments.follow(start).map(|event| message(&event?))))
}

fn message(event: &StreamEvent) -> Result<Event> {
    let cents: i64 = event.payload_as()?;
    Ok(Event::default()
        .id(event.offset.to_string())
        .data(cents.to_string()))
}
