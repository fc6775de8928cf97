//! The streams page, which also lists consumers.

use std::cmp::Reverse;
use std::collections::HashMap;

use alkstore::engine::{Schedules as _, Scope};
use alkstore::{ConsumerFailure, StreamEvent, StreamStats};
use alkstore_diagnosis::doctor::OLD_EVENT_S;
use alkstore_diagnosis::output::{duration, truncate};
use alkstore_diagnosis::privacy::Privacy;
use maud::{Markup, html};

use super::Dashboard;
use super::events::events_link;
use super::page::{Page, RequestContext, or_error};
use super::widgets::cut_list;

/// Each preview of an event takes a query, so a page shows at most this many.
const MAX_PREVIEWS: usize = 50;
/// Keys and payloads are truncated to this many characters.
const MAX_PREVIEW_CHARS: usize = 200;

pub(super) async fn show(RequestContext { dashboard, base }: RequestContext) -> Page {
    let stats = or_error!(base, dashboard.stats().await);
    let streams = stats.streams;
    let troubles = or_error!(base, find_troubles(&dashboard, &streams).await);
    let content = html! { div.live {
        @if stats.truncated.contains(&"streams") { (cut_list("streams", "stats --all")) }
        @if stats.truncated.contains(&"consumers") { (cut_list("consumers", "consumers")) }
        @if streams.is_empty() { p.empty { "No events have been published." } }
        @for stream in &streams {
            section {
                h2 { a href=(events_link(&stream.name, None)) { bdi { (stream.name) } } }
                p { "Last offset " (stream.head)
                    @match stream.first { Some(first) => { ", first " (first) } None => ", all trimmed" } }
                @if !stream.consumers.is_empty() {
                    div.scroll { table {
                        thead { tr {
                            th scope="col" { "Consumer" }
                            th.number scope="col" { "Offset" }
                            th.number scope="col" { "Lag" }
                            th.number scope="col" { "Attempts" }
                        } }
                        tbody { @for consumer in &stream.consumers { tr {
                            th scope="row" {
                                a href=(events_link(&stream.name, Some(consumer.offset.saturating_add(1)))) { bdi { (consumer.name) } }
                                @if let Some(trouble) = troubles.get(&(&*stream.name, &*consumer.name)) { " " span.badge.retrying { (trouble.badge) } }
                            }
                            td.number { (consumer.offset) }
                            td.number.warn[consumer.lag > 1000] { (consumer.lag) }
                            @let attempts = consumer.attempts_so_far();
                            td.number.warn[attempts > 1] { (attempts) }
                        } } }
                    } }
                }
                @for consumer in &stream.consumers {
                    @if let Some(trouble) = troubles.get(&(&*stream.name, &*consumer.name)) { (trouble.details) }
                }
            }
        }
    } };
    Page::new("Streams", base, content)
}

struct Trouble {
    badge: &'static str,
    details: Markup,
}

/// Describes the failing and stuck consumers, by their stream and name.
async fn find_troubles<'s>(
    dashboard: &Dashboard,
    streams: &'s [StreamStats],
) -> alkstore::Result<HashMap<(&'s str, &'s str), Trouble>> {
    let (store, privacy) = (&dashboard.store, dashboard.opts.privacy);
    let now = store.engine().read_clock(Scope::AutoCommit).await?;
    let consumers = streams
        .iter()
        .flat_map(|stream| stream.consumers.iter().map(move |one| (&*stream.name, one)));
    let mut behind = Vec::from_iter(consumers);
    behind.retain(|(_, one)| one.failure.is_some() || one.lag > 0);
    behind.sort_by_key(|(_, one)| (one.failure.is_none(), Reverse(one.lag)));
    let mut troubles = HashMap::new();
    for (position, (stream, consumer)) in behind.into_iter().enumerate() {
        let mut next = None;
        if position < MAX_PREVIEWS {
            next = store
                .stream(stream)?
                .read_since(consumer.offset, 1)
                .await?
                .pop();
        }
        let whole = |offset| html! { p { a href=(events_link(stream, Some(offset))) { "Show event " (offset) } } };
        let (badge, details) = match (&consumer.failure, next) {
            (Some(failure), next) => {
                // The failing event may have been trimmed.
                let event = next.filter(|next| next.offset == failure.event && !privacy.hides());
                let failure_text = describe(&consumer.name, failure, event.as_ref(), now, privacy);
                ("failing", html! { (failure_text) (whole(failure.event)) })
            }
            (None, Some(next)) if now.saturating_sub(next.created_at) >= OLD_EVENT_S => {
                let age = duration(now.saturating_sub(next.created_at));
                let text = html! { p.warn.text { (consumer.name) " hasn't finished event " (next.offset) ", which is " (age) " old" } };
                ("stuck", html! { (text) (whole(next.offset)) })
            }
            _ => continue,
        };
        troubles.insert((stream, &*consumer.name), Trouble { badge, details });
    }
    Ok(troubles)
}

fn describe(
    consumer: &str,
    failure: &ConsumerFailure,
    event: Option<&StreamEvent>,
    now: i64,
    privacy: Privacy,
) -> Markup {
    let age = duration(now.saturating_sub(failure.since).max(0));
    html! {
        p.warn.text { (consumer) " has been failing on event " (failure.event) " for " (age) }
        p.text { "Last error: " code { (privacy.text(&failure.error)) } }
        @if let Some(event) = event {
            @if let Some(key) = &event.key {
                p.text { "Key: " code { (truncate(key, MAX_PREVIEW_CHARS)) } }
            }
            @let payload = String::from_utf8_lossy(&event.payload);
            p.text { "Payload: " code { (truncate(&payload, MAX_PREVIEW_CHARS)) } }
        }
    }
}
