//! A bulk cancel that is spread over many requests.
//!
//! With a selective filter, a cancel may read a million jobs. So each request stops after a few
//! batches, and keeps its position in the URL of the next one.

use alkstore::{BoxedStore, CancelCursor, JobState};
use serde::Deserialize;

use crate::selection::{Filter, Matches};
use crate::serve::page::link;
use crate::{Result, label, sagas};

/// About 5,000 jobs per request, which takes well under a second.
const MAX_BATCHES: u64 = 10;

pub(super) const STATES: [JobState; 3] =
    [JobState::Waiting, JobState::Pending, JobState::Processing];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Count,
    Delete,
}

/// The selection, in which an empty field matches every job, and the progress so far.
// A misspelled filter must not select the whole queue.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(in crate::serve) struct Scan {
    pub(super) queue: String,
    pub(super) state: String,
    pub(super) group: String,
    pub(super) error: String,
    #[serde(deserialize_with = "empty_as_none")]
    pub(super) limit: Option<u64>,
    /// The highest job id at the time of the preview.
    pub(super) last_id: Option<i64>,
    /// Jobs counted or cancelled.
    #[serde(skip)]
    pub(super) count: u64,
    /// Matching jobs that this pass couldn't cancel.
    #[serde(skip)]
    pub(super) skipped: u64,
    workflows: u64,
    owing: u64,
    pub(super) in_doubt: u64,
    compensations: u64,
    #[serde(deserialize_with = "empty_as_none")]
    after: Option<CancelCursor>,
}

impl Scan {
    pub(super) fn filters_by_data(&self) -> bool {
        !self.group.is_empty() || !self.error.is_empty()
    }

    pub(super) fn is_finished(&self) -> bool {
        self.after.is_none()
    }

    pub(super) fn job_state(&self) -> Result<Option<JobState>> {
        let state = STATES
            .into_iter()
            .find(|state| state.to_string() == self.state);
        if state.is_none() && !self.state.is_empty() {
            return Err("Only waiting, pending and processing jobs can be cancelled.".into());
        }
        Ok(state)
    }

    /// Does one request's share of the work.
    pub(super) async fn advance(&mut self, store: &BoxedStore, action: Action) -> Result<Matches> {
        let last_id = self
            .last_id
            .ok_or("Preview the jobs before cancelling them.")?;
        let queue = label::queue(store, &self.queue)?;
        let filter = Filter {
            group: (!self.group.is_empty()).then_some(&self.group),
            error: Some(&self.error),
        };
        let mut matches = Matches {
            workflows: self.workflows,
            sagas: sagas::Counts {
                owing: self.owing,
                in_doubt: self.in_doubt,
                compensations: self.compensations,
                ..sagas::Counts::default()
            },
            ..Matches::default()
        };
        let mut cancel = queue.cancel_where(|job| {
            let is_match = job.id <= last_id && filter.matches(job);
            if is_match {
                matches.add(job);
            }
            is_match
        });
        if let Some(state) = self.job_state()? {
            cancel = cancel.state(state);
        }
        let cancel = cancel
            .limit(self.limit.unwrap_or(u64::MAX))
            .max_batches(MAX_BATCHES)
            .resume(self.after);
        let counts = match action {
            Action::Count => cancel.dry_run().await?,
            Action::Delete => cancel.run().await?,
        };
        self.count = counts.cancelled;
        self.skipped = counts.skipped;
        self.after = counts.next;
        self.workflows = matches.workflows;
        self.owing = matches.sagas.owing;
        self.in_doubt = matches.sagas.in_doubt;
        self.compensations = matches.sagas.compensations;
        Ok(matches)
    }

    /// Returns the URL of this selection, without any progress.
    pub(super) fn start_link(&self) -> String {
        self.link_with(&[])
    }

    /// Returns the URL that continues from here.
    pub(super) fn resume_link(&self) -> String {
        self.link_with(&[
            ("workflows", &self.workflows.to_string()),
            ("owing", &self.owing.to_string()),
            ("in_doubt", &self.in_doubt.to_string()),
            ("compensations", &self.compensations.to_string()),
            ("after", &or_empty(self.after)),
        ])
    }

    fn link_with(&self, progress: &[(&str, &str)]) -> String {
        let selection = [
            ("queue", &*self.queue),
            ("state", &self.state),
            ("group", &self.group),
            ("error", &self.error),
            ("limit", &or_empty(self.limit)),
            ("last_id", &or_empty(self.last_id)),
        ];
        link("cancel-jobs", &[&selection, progress].concat())
    }
}

fn or_empty(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

fn empty_as_none<'de, D, T>(deserializer: D) -> Result<Option<T>, D::Error>
where
    D: serde::Deserializer<'de>,
    T: std::str::FromStr<Err: std::fmt::Display>,
{
    let text = String::deserialize(deserializer)?;
    let value = (!text.is_empty()).then(|| text.parse());
    value.transpose().map_err(serde::de::Error::custom)
}
