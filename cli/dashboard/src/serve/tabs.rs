//! A queue's tabs, with their job counts.

use alkstore::engine::Operate as _;
use alkstore::{BoxedStore, Count, JobState};
use maud::{Markup, html};

use super::list_query::{ListQuery, Tab};
use crate::outages::{self, Depth, Groups};
use crate::{Result, label};

/// Counting takes time for each job, so a higher cap would slow down the pages of large queues.
const MAX_COUNT: i64 = 1000;

pub(super) struct Tabs {
    counts: Vec<(&'static str, Tab, Count)>,
    /// The retrying jobs by error, which is a by-product of counting them. Not redacted.
    pub(super) retrying: Groups,
}

impl Tabs {
    pub(super) async fn read(store: &BoxedStore, queue: &str, now: i64) -> Result<Self> {
        let engine = store.engine();
        let stored = label::to_stored(queue);
        let names = [stored.as_str()];
        // Count one past the cap to find out whether it was exceeded.
        let jobs = engine.count_jobs(&names, MAX_COUNT + 1).await?;
        let jobs = jobs.into_iter().next().unwrap_or_default();
        let others = engine.count_policy_jobs(&names, MAX_COUNT + 1).await?;
        let others = others.into_iter().next().unwrap_or_default();
        let retrying = outages::retrying_groups(store, queue, now, Depth::Quick).await?;
        let pending = jobs.ready + others.opened + jobs.delayed;
        let processing = jobs.processing + jobs.lapsed;
        let of_state = |title, state, count| (title, Tab::State(state), capped(count));
        let mut counts = vec![
            of_state("Waiting", JobState::Waiting, others.waiting),
            of_state("Pending", JobState::Pending, pending),
            ("Retrying", Tab::Retrying, retrying.total),
            ("Suspended", Tab::Suspended, capped(others.suspended)),
            of_state("Processing", JobState::Processing, processing),
            of_state("Dead", JobState::Dead, jobs.dead),
            of_state("Done", JobState::Done, others.done),
            of_state("Cancelled", JobState::Cancelled, others.cancelled),
        ];
        counts.retain(|(_, tab, _)| *tab != Tab::Suspended || engine.has_repairs());
        Ok(Self { counts, retrying })
    }

    pub(super) fn count(&self, of: Tab) -> Count {
        let found = self.counts.iter().find(|(_, tab, _)| *tab == of);
        found.map(|(_, _, count)| *count).unwrap_or_default()
    }

    pub(super) fn show(&self, query: &ListQuery, current: Option<Tab>) -> Markup {
        html! { nav.tabs aria-label="States" { @for (title, tab, count) in &self.counts {
            @let is_alarming = count.at_least > 0 && matches!(tab, Tab::Retrying | Tab::State(JobState::Dead));
            a href=(query.link(*tab, "")) aria-current=[(current == Some(*tab)).then_some("page")] {
                (title) span.count.warn[is_alarming] { " " (count) }
            }
        } } }
    }
}

fn capped(count: i64) -> Count {
    Count {
        at_least: count.min(MAX_COUNT).unsigned_abs(),
        is_more: count > MAX_COUNT,
    }
}
