//! The streams page, which also lists consumers.

use maud::html;

use super::page::{Page, RequestContext, or_error};

pub(super) async fn show(RequestContext { dashboard, base }: RequestContext) -> Page {
    let streams = or_error!(base, dashboard.stats().await).streams;
    let content = html! { div.live {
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
                            td.number.warn[consumer.attempts > 1] { (consumer.attempts) }
                        } } }
                    } }
                }
            }
        }
    } };
    Page::new("Streams", base, content)
}
