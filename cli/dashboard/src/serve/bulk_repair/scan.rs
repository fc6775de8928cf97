//! One request's share of a bulk repair. The position and the totals travel in the URL, so the
//! server keeps no state between requests.

use std::time::{Duration, Instant};

use alkstore::{BoxedStore, Job, JobState};
use maud::{Markup, Render, html};
use serde::{Deserialize, Serialize};

use crate::Result;
use crate::outages::{Bulk, Cursor, FirstIds, GroupId, Progress, Repair, Selection};
use crate::serve::list_query::{ListQuery, Tab};
use crate::serve::page::{job_link, link};

/// About 1000 jobs, as for the other scans that a page makes.
const MAX_BATCHES: usize = 5;
/// A request starts no further batch after this time, to stay within the timeouts of proxies.
const MAX_TIME: Duration = Duration::from_secs(3);

// A misspelled filter must not select all jobs.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::serve) struct Scan {
    pub(super) queue: String,
    pub(super) action: Repair,
    /// The id of an error group.
    #[serde(default)]
    group: String,
    /// Text that the error must contain.
    #[serde(default)]
    error: String,
    /// Where the next request continues.
    after: Option<String>,
    /// The [`Tally`] of the earlier requests, as JSON.
    tally: Option<String>,
}

/// The totals of all requests so far. They are only displayed.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Tally {
    pub(super) examined: u64,
    pub(super) changed: u64,
    pub(super) replays_failure: u64,
    /// Each reason with its number of jobs.
    pub(super) skipped: Vec<(SkipReason, u64)>,
}

/// Why some jobs were skipped. Renders as the reason, with links to the first of them.
#[derive(Serialize, Deserialize)]
pub(super) struct SkipReason {
    text: String,
    first: FirstIds,
    has_more: bool,
}

impl Render for SkipReason {
    fn render(&self) -> Markup {
        html! {
            (self.text) " ("
            @for (index, id) in self.first.ids().iter().enumerate() {
                @if index > 0 { ", " }
                a href=(job_link(*id)) { "job " (id) }
            }
            @if self.has_more { " and others" }
            ")"
        }
    }
}

impl Tally {
    fn add(&mut self, later: &Progress) {
        self.examined = self.examined.saturating_add(later.examined);
        self.changed = self.changed.saturating_add(later.changed);
        self.replays_failure = self.replays_failure.saturating_add(later.replays_failure);
        for (text, count) in &later.skipped {
            let ids = later.skipped_ids.get(text).map(FirstIds::ids);
            self.add_skipped(text, *count, ids.unwrap_or_default());
        }
    }

    fn add_skipped(&mut self, text: &str, count: u64, ids: &[i64]) {
        let known = (self.skipped.iter()).position(|(reason, _)| reason.text == text);
        let index = known.unwrap_or(self.skipped.len());
        if known.is_none() {
            let reason = SkipReason {
                text: text.to_owned(),
                first: FirstIds::default(),
                has_more: false,
            };
            self.skipped.push((reason, 0));
        }
        let (reason, total) = &mut self.skipped[index];
        *total = total.saturating_add(count);
        reason.first.add(ids);
        reason.has_more = *total > reason.first.ids().len() as u64;
    }
}

impl Scan {
    pub(super) fn new(queue: &str, action: Repair, group: Option<GroupId>) -> Self {
        Self {
            queue: queue.to_owned(),
            action,
            group: group.map(|id| id.to_string()).unwrap_or_default(),
            error: String::new(),
            after: None,
            tally: None,
        }
    }

    pub(super) fn filters_by_data(&self) -> bool {
        !self.group.is_empty() || !self.error.is_empty()
    }

    /// Only meaningful after [`Scan::advance`].
    pub(super) fn is_finished(&self) -> bool {
        self.after.is_none()
    }

    /// Handles the next batches. Returns the totals so far, and examples that aren't redacted.
    pub(super) async fn advance(
        &mut self,
        store: &BoxedStore,
        is_dry_run: bool,
    ) -> Result<(Tally, Vec<Job>)> {
        let tally = self.tally.as_deref().map(serde_json::from_str::<Tally>);
        let mut tally = tally.transpose()?.unwrap_or_default();
        let after = self.after.as_deref().map(str::parse::<Cursor>);
        let mut after = after.transpose()?;
        let group = (!self.group.is_empty()).then(|| self.group.parse::<GroupId>());
        let group = group.transpose().map_err(|_| "invalid error group")?;
        let bulk = Bulk {
            store,
            label: &self.queue,
            repair: self.action,
            selection: Selection {
                error: (!self.error.is_empty()).then_some(self.error.as_str()),
                group,
            },
            is_dry_run,
        };
        let started = Instant::now();
        let mut progress = Progress::default();
        for _ in 0..MAX_BATCHES {
            let batch = bulk.batch(after).await?;
            after = batch.next;
            progress.add(batch);
            if after.is_none() || started.elapsed() >= MAX_TIME {
                break;
            }
        }
        self.after = after.map(|cursor| cursor.to_string());
        tally.add(&progress);
        Ok((tally, progress.examples))
    }

    /// Links to the start of a repair of the same selection.
    pub(super) fn start_link(&self, action: Repair) -> String {
        self.link(action, "", "")
    }

    pub(super) fn resume_link(&self, tally: &Tally) -> String {
        let tally = serde_json::to_string(tally).unwrap_or_default();
        let after = self.after.as_deref().unwrap_or_default();
        self.link(self.action, after, &tally)
    }

    fn link(&self, action: Repair, after: &str, tally: &str) -> String {
        let mut query = vec![
            ("queue", self.queue.as_str()),
            ("action", parameter(action)),
            ("group", self.group.as_str()),
            ("error", self.error.as_str()),
            ("after", after),
            ("tally", tally),
        ];
        query.retain(|(_, value)| !value.is_empty());
        link("repair", &query)
    }

    /// Links to the tab that lists the jobs to repair.
    pub(super) fn list_link(&self) -> String {
        let tab = match self.action {
            Repair::RunNow => Tab::Retrying,
            Repair::Requeue | Repair::Restart => Tab::State(JobState::Dead),
        };
        ListQuery::of(&self.queue).link(tab, "")
    }

    pub(super) fn filter_form(&self) -> Markup {
        html! { form.filter action="repair" {
            input type="hidden" name="queue" value=(self.queue);
            input type="hidden" name="action" value=(parameter(self.action));
            @if !self.group.is_empty() {
                label { input type="checkbox" name="group" value=(self.group) checked; " Only the error that you selected" }
            }
            label { "Error contains " input name="error" value=(self.error) placeholder="any text"; }
            button { "Preview" }
        } }
    }
}

fn parameter(action: Repair) -> &'static str {
    match action {
        Repair::RunNow => "run-now",
        Repair::Requeue => "requeue",
        Repair::Restart => "restart",
    }
}
