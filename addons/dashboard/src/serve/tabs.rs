//! A queue's tabs, one for each state that has jobs.

use alkstore_diagnosis::scan::{Counts, Status};
use maud::{Markup, html};

use super::list_query::{ListQuery, Tab};

pub(super) fn show(query: &ListQuery, counts: &Counts, current: Option<Tab>) -> Markup {
    let all = counts.sum(|status| status.is_live() || status == Status::Dead);
    // A lower bound of zero would only be noise, except for the states that an operator goes looking for.
    let is_shown = |status: &Status| {
        let count = counts[*status];
        count.at_least > 0
            || count.is_more && matches!(status, Status::Retrying | Status::Dead)
            || current == Some(Tab::Status(*status))
    };
    let states = Status::ALL.into_iter().filter(is_shown);
    let tabs = std::iter::once((Tab::All, all))
        .chain(states.map(|status| (Tab::Status(status), counts[status])));
    html! { nav.tabs aria-label="States" {
        @for (tab, count) in tabs {
            @let is_alarming = count.at_least > 0 && matches!(tab, Tab::RETRYING | Tab::DEAD | Tab::Status(Status::Lapsed));
            @let name = match tab { Tab::Status(status) => counts.label(status), _ => tab.to_string() };
            a href=(query.link(tab)) aria-current=[(current == Some(tab)).then_some("page")] {
                (name[..1].to_uppercase()) (name[1..]) @if count.at_least > 0 || !count.is_more { span.count.warn[is_alarming] { " " (count) } }
            }
        }
        @if current == Some(Tab::Pending) { a href=(query.link(Tab::Pending)) aria-current="page" { "Pending" } }
    } }
}
