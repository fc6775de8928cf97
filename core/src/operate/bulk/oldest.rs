//! Making a limited purge of history take the lowest ids.
//!
//! History is listed newest first. A limit that took the first matches would delete the jobs that finished after
//! its preview, so we first choose the jobs from the whole history, and the purge then ignores all others.

use std::collections::BinaryHeap;

use super::{Bulk, PAGE_BYTES};
use crate::engine::{Engine, Job};
use crate::error::Result;
use crate::runtime::yield_between_chunks;

impl<E: Engine> Bulk<'_, E> {
    /// Call this before the first page. It does nothing and returns `false` unless this is a purge
    /// of history with a limit.
    ///
    /// If it returns `true`, later pages contain only the selected jobs. Don't ask a user's filter
    /// again, because it may keep state.
    pub async fn narrow_to_lowest_ids(
        &mut self,
        is_selected: &mut (dyn FnMut(&Job) -> bool + Send),
    ) -> Result<bool> {
        let (limit, last_id) = (self.opts.limit, self.cursor.last_id);
        if !self.opts.is_history || matches!(limit, 0 | u64::MAX) || self.opts.resume.is_some() {
            return Ok(false);
        }
        let mut lowest = BinaryHeap::new();
        for state in self.opts.states() {
            let mut after = None;
            loop {
                let page = (self.queue).jobs_within(*state, after, usize::MAX, PAGE_BYTES);
                let page = page.await?;
                for job in page
                    .jobs
                    .iter()
                    .filter(|job| job.id <= last_id && is_selected(job))
                {
                    lowest.push(job.id);
                    if lowest.len() as u64 > limit {
                        lowest.pop();
                    }
                }
                after = page.next;
                if after.is_none() {
                    break;
                }
                yield_between_chunks().await;
            }
        }
        self.only_ids = Some(lowest.into_sorted_vec());
        Ok(true)
    }
}
