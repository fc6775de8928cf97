//! The form that narrows a queue's list of jobs.

use alkstore_diagnosis::privacy::Privacy;
use maud::{Markup, html};

use crate::serve::list_query::{ListQuery, Tab};
use crate::serve::widgets::group_field;

/// The choices for `older_than`.
const AGES: [(u64, &str); 6] = [
    (0, "no minimum"),
    (60, "1 minute"),
    (600, "10 minutes"),
    (3600, "1 hour"),
    (86_400, "1 day"),
    (604_800, "1 week"),
];

pub(super) fn form(query: &ListQuery, privacy: Privacy, has_groups: bool) -> Markup {
    let has_waits = query.tab == Tab::SUSPENDED;
    html! { @if has_waits || !privacy.hides() { form.filter action="queue" autocomplete="off" role="search" aria-label="This queue" {
        (query.fixed_fields())
        @if !privacy.hides() {
            input type="search" name="search" value=(query.search()) aria-label="Id, key or text" placeholder="Id, key or text";
            @if has_groups || query.group().is_some() { (group_field("group", &query.group)) }
        }
        @if has_waits {
            label { "Waiting for " input name="wait" value=(query.wait) placeholder="any signal or step"; }
            label { "Waited at least " select name="older_than" {
                @for (seconds, label) in AGES {
                    option value=(seconds) selected[seconds == query.older_than] { (label) }
                }
                @if AGES.iter().all(|(seconds, _)| *seconds != query.older_than) {
                    option value=(query.older_than) selected { (query.older_than) " seconds" }
                }
            } }
        }
        button { "Filter" }
        @if query.filters_by_data() { a href=(ListQuery::of(&query.name).link(query.tab)) { "Clear" } }
        @if has_waits { span.note { "Longest wait first" } }
    } } }
}
