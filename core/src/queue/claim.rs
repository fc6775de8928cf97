//! Claiming without a worker.

use std::collections::HashSet;

use super::Queue;
use crate::engine::{Engine, Job};
use crate::error::Result;
use crate::outlined::outlined;
use crate::store::Store;

impl<E: Engine> Queue<E> {
    /// Claims jobs, and ends those that were cancelled while they were running or dead. Claims again if that
    /// leaves none.
    pub(super) async fn claim_admitted(&self, worker: &str, limit: i64) -> Result<Vec<Job>> {
        let mut screened = HashSet::new();
        loop {
            let jobs = self.store.claim_jobs(self.request(worker, limit)).await?;
            if !jobs.iter().any(Job::needs_screening) {
                return Ok(jobs);
            }
            // Jobs that await a signal's commit are released with a delay. If there are many, they could
            // keep us here until the sender commits, so stop once a claim returns only jobs that we have seen.
            let known = screened.len();
            screened.extend(jobs.iter().map(|job| job.id));
            let store = &self.store;
            let admitted = outlined(ReleaseOnDrop { store, jobs }.admit()).await?;
            if !admitted.is_empty() || screened.len() == known {
                return Ok(admitted);
            }
        }
    }
}

/// Claimed jobs that the caller hasn't received yet.
struct ReleaseOnDrop<'s, E: Engine> {
    store: &'s Store<E>,
    jobs: Vec<Job>,
}

impl<E: Engine> ReleaseOnDrop<'_, E> {
    async fn admit(mut self) -> Result<Vec<Job>> {
        let mut ended = Vec::new();
        for job in self.jobs.iter().filter(|job| job.needs_screening()) {
            if !self.store.admit(job).await? {
                ended.push(job.id);
            }
        }
        self.jobs.retain(|job| !ended.contains(&job.id));
        Ok(std::mem::take(&mut self.jobs))
    }
}

impl<E: Engine> Drop for ReleaseOnDrop<'_, E> {
    fn drop(&mut self) {
        let jobs = std::mem::take(&mut self.jobs);
        crate::batch::release_in_background(self.store.lanes(), self.store.engine(), jobs);
    }
}
