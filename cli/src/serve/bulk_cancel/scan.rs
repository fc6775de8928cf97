//! A bulk cancel that is spread over many requests.
//!
//! `Queue::cancel_where` can't be resumed, and with a selective filter it may read a million jobs
//! before it returns. This makes the same passes, but stops after a few batches and keeps its
//! position in the URL of the next request.

use std::collections::HashSet;

use alkstore::engine::Operate as _;
use alkstore::{BoxedEngine, BoxedStore, Job, JobCursor, JobPage, JobState, Queue};
use serde::Deserialize;

use crate::jobs::List;
use crate::selection::{Filter, Matches};
use crate::serve::page::link;
use crate::{Result, label};

/// Jobs per transaction.
const BATCH_SIZE: usize = 500;
/// Batches per request.
const MAX_BATCHES: usize = 10;
/// Bounds the work if a long transaction keeps a job locked.
const MAX_PASSES: u8 = 4;

/// Waiting jobs come first, so that cancelling a group's head doesn't start the jobs behind it.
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
    pub(super) count: u64,
    /// Matching jobs that this pass couldn't cancel.
    pub(super) skipped: u64,
    workflows: u64,
    pass: u8,
    pass_has_matches: bool,
    /// An index into [`STATES`].
    list: usize,
    #[serde(deserialize_with = "empty_as_none")]
    after: Option<JobCursor>,
}

impl Scan {
    pub(super) fn filters_by_data(&self) -> bool {
        !self.group.is_empty() || !self.error.is_empty()
    }

    pub(super) fn is_finished(&self) -> bool {
        self.list >= STATES.len() || self.remaining() == 0
    }

    fn remaining(&self) -> usize {
        let remaining = self.limit.unwrap_or(u64::MAX).saturating_sub(self.count);
        usize::try_from(remaining).unwrap_or(usize::MAX)
    }

    fn includes(&self, state: JobState) -> bool {
        self.state.is_empty() || self.state == state.to_string()
    }

    /// Does one request's share of the work.
    pub(super) async fn advance(&mut self, store: &BoxedStore, action: Action) -> Result<Matches> {
        let last_id = self
            .last_id
            .ok_or("Preview the jobs before cancelling them.")?;
        if !STATES.iter().any(|state| self.includes(*state)) {
            return Err("Only waiting, pending and processing jobs can be cancelled.".into());
        }
        if !store.engine().has_repairs() {
            return Err("This engine can't cancel jobs in bulk.".into());
        }
        let queue = label::queue(store, &self.queue)?;
        let mut matches = Matches {
            workflows: self.workflows,
            ..Matches::default()
        };
        for _ in 0..MAX_BATCHES {
            if self.is_finished() {
                break;
            }
            let jobs = self.next_batch(&queue, last_id).await?;
            if action == Action::Count {
                for job in jobs.iter().take(self.remaining()) {
                    matches.add(job);
                    self.count += 1;
                }
            } else {
                // Skipped jobs don't use up the limit, so a locked job can't hide later ones.
                let mut rest = &jobs[..];
                while !rest.is_empty() && self.remaining() > 0 {
                    let (batch, later) = rest.split_at(rest.len().min(self.remaining()));
                    self.delete(store, &queue, batch).await?;
                    rest = later;
                }
                self.repeat_pass_if_needed();
            }
        }
        self.workflows = matches.workflows;
        Ok(matches)
    }

    /// Moves past one batch and returns the matching jobs in it.
    async fn next_batch(&mut self, queue: &Queue<BoxedEngine>, last_id: i64) -> Result<Vec<Job>> {
        let state = STATES[self.list];
        let mut page = if self.includes(state) {
            List::State(state)
                .batch(queue, self.after, BATCH_SIZE)
                .await?
        } else {
            JobPage::default()
        };
        self.after = page.next;
        if page.next.is_none() {
            self.list += 1;
        }
        let filter = Filter {
            group: (!self.group.is_empty()).then_some(&self.group),
            error: Some(&self.error),
        };
        page.jobs
            .retain(|job| job.id <= last_id && filter.matches(job));

        Ok(page.jobs)
    }

    async fn delete(
        &mut self,
        store: &BoxedStore,
        queue: &Queue<BoxedEngine>,
        jobs: &[Job],
    ) -> Result<()> {
        let Some(first) = jobs.first() else {
            return Ok(());
        };
        let matched = jobs.len() as u64;
        let cancelled = if first.state == JobState::Processing {
            // Unlike the engine, this also interrupts the handlers. The list that it reads is only
            // as long as the workers have slots.
            let ids: HashSet<_> = jobs.iter().map(|job| job.id).collect();
            let cancel = queue.cancel_where(|job| ids.contains(&job.id));
            cancel
                .state(first.state)
                .limit(matched)
                .run()
                .await?
                .cancelled
        } else {
            let stored = label::to_stored(&self.queue);
            store.engine().cancel_unchanged(&stored, jobs).await?.len() as u64
        };
        self.count += cancelled;
        self.skipped = self.skipped.saturating_add(matched - cancelled);
        self.pass_has_matches = true;
        Ok(())
    }

    /// Another pass catches the jobs that were locked, or that moved to a list we had already read.
    fn repeat_pass_if_needed(&mut self) {
        let may_have_missed = self.pass_has_matches || self.pass == 0;
        if self.list == STATES.len() && may_have_missed && self.pass < MAX_PASSES - 1 {
            self.pass += 1;
            self.pass_has_matches = false;
            self.skipped = 0;
            self.list = 0;
        }
    }

    /// Returns the URL of this selection, without any progress.
    pub(super) fn start_link(&self) -> String {
        self.link_with(&[])
    }

    /// Returns the URL that continues from here.
    pub(super) fn resume_link(&self) -> String {
        self.link_with(&[
            ("count", &self.count.to_string()),
            ("skipped", &self.skipped.to_string()),
            ("workflows", &self.workflows.to_string()),
            ("pass", &self.pass.to_string()),
            ("pass_has_matches", &self.pass_has_matches.to_string()),
            ("list", &self.list.to_string()),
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
