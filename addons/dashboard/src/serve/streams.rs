//! The streams page, which also lists consumers.

use std::collections::HashMap;

use alkstore::engine::{Schedules as _, Scope};
use alkstore::{ConsumerFailure, StreamEvent, StreamStats};
use alkstore_diagnosis::output::{duration, truncate};
use alkstore_diagnosis::privacy::Privacy;
use maud::{Markup, html};

use super::Dashboard;
use super::page::{Page, RequestContext, or_error};
use super::widgets::cut_list;

/// Each preview of an event takes a query, so a page shows at most this many.
const MAX_PREVIEWS: usize = 50;
/// Keys and payloads are truncated to this many characters.
const MAX_PREVIEW_CHARS: usize = 200;

pub(super) async fn show(RequestContext { dashboard, base }: RequestContext) -> Page {
    let stats = or_error!(base, dashboard.stats().await);
    let streams = stats.streams;
    let failures = or_error!(base, describe_failures(&dashboard, &streams).await);
    let content = html! { div.live {
        @if stats.truncated.contains(&"streams") { (cut_list("streams", "stats --all")) }
        @if stats.truncated.contains(&"consumers") { (cut_list("consumers", "consumers")) }
        @if streams.is_empty() { p.empty { "No events have been published." } }
        @for stream in &streams {
            section {
                h2 { (stream.name) }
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
                            th scope="row" { (consumer.name) }
                            td.number { (consumer.offset) }
                            td.number.warn[consumer.lag > 1000] { (consumer.lag) }
                            @let attempts = consumer.attempts_so_far();
                            td.number.warn[attempts > 1] { (attempts) }
                        } } }
                    } }
                }
                @if let Some(failures) = failures.get(stream.name.as_str()) {
                    @for failure in failures { (failure) }
                }
            }
        }
    } };
    Page::new("Streams", base, content)
}

/// Describes the failing consumers, by the name of their stream.
async fn describe_failures(
    dashboard: &Dashboard,
    streams: &[StreamStats],
) -> alkstore::Result<HashMap<String, Vec<Markup>>> {
    let store = &dashboard.store;
    let privacy = dashboard.opts.privacy;
    let now = store.engine().read_clock(Scope::AutoCommit).await?;
    let mut previews_left = if privacy.hides() { 0 } else { MAX_PREVIEWS };
    let mut described: HashMap<String, Vec<Markup>> = HashMap::new();
    for stats in streams {
        for consumer in &stats.consumers {
            let Some(failure) = &consumer.failure else {
                continue;
            };
            let mut event = None;
            if previews_left > 0 {
                previews_left -= 1;
                let stream = store.stream(&stats.name)?;
                let next = stream.read_since(consumer.offset, 1).await?.pop();
                // The failing event may have been trimmed.
                event = next.filter(|next| next.offset == failure.event);
            }
            let markup = describe(&consumer.name, failure, event.as_ref(), now, privacy);
            described
                .entry(stats.name.clone())
                .or_default()
                .push(markup);
        }
    }
    Ok(described)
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
