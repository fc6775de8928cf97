//! A stream's page, which lists its events from any offset.

use alkstore::{ConsumerInfo, StreamEvent};
use alkstore_diagnosis::output::store_now;
use alkstore_diagnosis::privacy::Privacy;
use axum::response::{IntoResponse as _, Response};
use maud::{Markup, html};
use serde::Deserialize;

use super::page::{Page, Params, RequestContext, failed, link};
use super::widgets::{ago, hidden_field, text};
use super::{Dashboard, value};
use crate::Result;

const PAGE_SIZE: i64 = 25;
/// A page ends with the event that brings it to this size.
const PAGE_BYTES: usize = 512 << 10;
/// The page marks the positions of at most this many consumers.
const MAX_CONSUMERS: usize = 1000;

#[derive(Deserialize)]
pub(super) struct EventsQuery {
    name: String,
    /// The first offset to list. By default, the page ends with the newest event.
    from: Option<i64>,
}

pub(super) fn events_link(stream: &str, from: Option<i64>) -> String {
    let from = from.map(|from| from.to_string());
    let mut query = vec![("name", stream)];
    query.extend(from.as_deref().map(|from| ("from", from)));
    link("stream", &query)
}

pub(super) async fn show(
    RequestContext { dashboard, base }: RequestContext,
    Params(query): Params<EventsQuery>,
) -> Response {
    match content(&dashboard, &query).await {
        Ok(content) => Page::new(query.name, base, content).into_response(),
        Err(error) => failed(base, &error),
    }
}

async fn content(dashboard: &Dashboard, query: &EventsQuery) -> Result<Markup> {
    let (name, stream) = (&*query.name, dashboard.store.stream(&query.name)?);
    let (head, now) = (stream.head().await?, store_now(&dashboard.store).await?);
    let from = query.from.unwrap_or(head - PAGE_SIZE + 1).max(1);
    let (mut events, mut last, mut bytes) = (Vec::new(), from - 1, 0);
    // One at a time, because each can have megabytes.
    for _ in 0..PAGE_SIZE {
        let Some(event) = stream.read_since(last, 1).await?.pop() else {
            break;
        };
        (last, bytes) = (event.offset, bytes + event.payload.len());
        events.push(event);
        if bytes >= PAGE_BYTES {
            break;
        }
    }
    let consumers = stream.consumers("", MAX_CONSUMERS).await?;
    let first = events.first().map(|event| event.offset);
    let is_trimmed = first.map_or(from <= head, |first| first > from);
    let pages = html! { p.actions {
        @if from > 1 && !is_trimmed { a href=(events_link(name, Some((from.min(head + 1) - PAGE_SIZE).max(1)))) { "Earlier" } }
        @if first.is_some() && last < head { a href=(events_link(name, Some(last + 1))) { "Later" } }
        @if query.from.is_some() { a href=(events_link(name, None)) { "Newest" } }
    } };
    Ok(html! {
        div.subtitle { a href="streams" { "All streams" } span { "Last offset " (head) } }
        form.filter action="stream" autocomplete="off" {
            (hidden_field("name", name))
            label { "From offset " input type="number" min="1" name="from" value=(from) required; }
            button { "Show" }
        }
        @if is_trimmed { p.notice { "The events before offset " (first.unwrap_or(head + 1)) " have been trimmed." } }
        @else if events.is_empty() { p.empty { "There are no events from offset " (from) " on." } }
        @for event in &events { (card(event, &consumers, dashboard.opts.privacy, now)) }
        (pages)
    })
}

fn card(event: &StreamEvent, consumers: &[ConsumerInfo], privacy: Privacy, now: i64) -> Markup {
    html! { section.card.event {
        h2 { "Event " (event.offset) " " span.note { (ago(event.created_at, now)) } }
        @for consumer in consumers {
            @if let Some(failure) = consumer.failure.as_ref().filter(|failure| failure.event == event.offset) {
                p.warn.text { (text(&consumer.consumer)) " is failing on this event: " code { (privacy.text(&failure.error)) } }
            } @else if consumer.offset == event.offset - 1 {
                p.note { "Next for " (text(&consumer.consumer)) }
            }
        }
        @if privacy.hides() { p.empty { "Event data is hidden on this dashboard." } } @else {
            dl.details {
                @if let Some(key) = &event.key { dt { "Key" } dd { bdi { (key) } } }
                @for (name, value) in event.headers.iter() { dt { "Header " code { (name) } } dd { bdi { (value) } } }
            }
            (value::whole_by("tail", None, &event.payload))
        }
    } }
}
