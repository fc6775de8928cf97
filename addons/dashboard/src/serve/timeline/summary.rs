//! Where a workflow's time went and which steps failed, over all its steps.

use std::cmp::Reverse;
use std::ops::Range;

use alkstore::{FanIn, Job, Step};
use alkstore_diagnosis::privacy::Privacy;
use alkstore_diagnosis::timeline::{self, has_failed};
use maud::{Markup, html};

use super::{page_link, span_of, stored_value};
use crate::serve::widgets::text;

const MAX_SLOWEST: usize = 3;
const MAX_FAILED: usize = 5;

pub(super) fn show(
    job: &Job,
    steps: &[Step],
    spans: &[Range<i64>],
    shown: &Range<usize>,
    privacy: Privacy,
) -> Markup {
    let link = |index: usize| {
        // Stay on this page if it has the step. Otherwise count pages back from the latest step.
        let pages_back = (steps.len() - 1 - index) / timeline::MAX_ROWS;
        let end = if shown.contains(&index) {
            shown.end
        } else {
            steps.len() - pages_back * timeline::MAX_ROWS
        };
        let step = &steps[index];
        html! { a href={ (page_link(job, end, steps.len())) "#step-" (step.number) } { (text(&step.name)) } }
    };
    let seconds = |index: usize| spans[index].end.saturating_sub(spans[index].start);
    let mut slowest = Vec::from_iter((0..steps.len()).filter(|index| seconds(*index) > 0));
    slowest.sort_by_key(|index| Reverse(seconds(*index)));
    slowest.truncate(MAX_SLOWEST);
    let failed = Vec::from_iter(
        (0..steps.len())
            .rev()
            .filter(|index| has_failed(&steps[*index])),
    );
    html! { dl.details.summary {
        @if !failed.is_empty() {
            dt { "Failed" }
            dd {
                @for index in failed.iter().take(MAX_FAILED) { div { (link(*index)) " " bdi.bad dir="ltr" { (failure(&steps[*index], privacy)) } } }
                @if failed.len() > MAX_FAILED { div { "Earlier failures: " (failed.len() - MAX_FAILED) } }
            }
        }
        @if !slowest.is_empty() {
            dt { "Most time" }
            dd { @for (position, index) in slowest.iter().enumerate() {
                @if position > 0 { ", " } (link(*index)) " (" (span_of(seconds(*index))) ")"
            } }
        }
    } }
}

fn failure(step: &Step, privacy: Privacy) -> String {
    match step.value_as::<FanIn>() {
        Ok(None) => "timed out".to_owned(),
        Ok(Some(counts)) => alkstore_diagnosis::fan_ins::progress(&counts),
        Err(_) => timeline::cell(&stored_value(step), privacy),
    }
}
