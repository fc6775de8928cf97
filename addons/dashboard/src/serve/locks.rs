//! The locks page.

use alkstore_diagnosis::output::{duration, store_now};
use maud::{Markup, html};

use super::page::{Page, RequestContext, or_error};
use super::widgets::cut_list;

/// Number of locks on the page.
const PAGE_SIZE: usize = 1000;

pub(super) async fn show(RequestContext { dashboard, base }: RequestContext) -> Page {
    let locks = or_error!(base, dashboard.store.locks("", PAGE_SIZE + 1).await);
    let now = or_error!(base, store_now(&dashboard.store).await);
    let rows = locks.iter().take(PAGE_SIZE).map(|lock| {
        let left = lock.expires_at.saturating_sub(now);
        let left = if left < 0 {
            "expired".to_owned()
        } else {
            format!("{} left", duration(left))
        };
        [
            lock.name.clone(),
            lock.owner.clone(),
            lock.token.to_string(),
            left,
        ]
    });
    let headings = ["Lock", "Owner", "Token", "Lease"];
    let content = html! { div.live {
        @if locks.len() > PAGE_SIZE { (cut_list("locks", "locks")) }
        (list(headings, rows.collect(), "No locks are held."))
    } };
    Page::new("Locks", base, content)
}

fn list<const N: usize>(headings: [&str; N], rows: Vec<[String; N]>, none: &str) -> Markup {
    html! {
        @if rows.is_empty() { p.empty { (none) } } @else {
            div.scroll { table {
                thead { tr { @for heading in headings { th scope="col" { (heading) } } } }
                tbody { @for row in &rows { tr { @for (index, cell) in row.iter().enumerate() {
                    @if index == 0 { th scope="row" { (cell) } } @else { td { (cell) } }
                } } } }
            } }
        }
    }
}
