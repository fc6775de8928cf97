//! A queue's groups: those with the most errors and the largest backlogs, and those that a dead job blocks.

use alkstore::HeldGroup;
use alkstore_diagnosis::output;
use alkstore_diagnosis::privacy::Privacy;
use alkstore_diagnosis::tenants::Ranking;
use maud::{Markup, html};

use crate::serve::list_query::{ListQuery, Tab};
use crate::serve::page::job_link;
use crate::serve::widgets::text;

/// Maximum number of blocked groups to show.
pub(super) const MAX_HELD: usize = 10;

pub(super) fn ranking(query: &ListQuery, ranking: &Ranking) -> Markup {
    let number = |count: u64| html! { @if count > 0 { (count) } @else { span.note { "–" } } };
    html! { @if !ranking.groups.is_empty() { section.card.flush aria-label="Groups" {
        table.ranking {
            thead { tr {
                th scope="col" { h2 { "Groups" } }
                @for column in ["Live", "Backlog", "Retrying", "Dead"] { th.number scope="col" { (column) } }
            } }
            tbody { @for one in &ranking.groups { tr.chosen[query.group == one.group] {
                th scope="row" {
                    a href=(query.with_group(&one.group).link(Tab::All)) { (text(&one.group)) }
                    @if let Some(error) = &one.error { " " span.note { (text(error)) } }
                }
                td.number { (number(one.live)) }
                td.number { (number(one.backlog)) }
                td.number.warn { (number(one.retrying)) }
                td.number.bad { (number(one.dead)) }
            } } }
        }
        p.note { (ranking.basis()) }
    } } }
}

pub(super) fn held(held: &[HeldGroup], privacy: Privacy) -> Markup {
    html! { @if !held.is_empty() { div.notice {
        @for one in held.iter().take(MAX_HELD) { div {
            a href=(job_link(one.dead_job)) { "Dead job " (one.dead_job) }
            " is blocking " (output::jobs(one.waiting.unsigned_abs())) " in group " strong { (text(privacy.text(&one.group))) } "."
        } }
        @if held.len() > MAX_HELD { div { "More groups are blocked: see the dead jobs." } }
    } } }
}
