//! Completion of jobs that are done, together if they end at about the same time.
//!
//! It runs on the task that claims, so that the two do not compete for the database on different threads.

use std::iter::zip;
use std::sync::{Arc, Mutex, MutexGuard};

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::sync::Notify;

use super::attempt::Claimed;
use crate::engine::{Engine, Outcome as Ending, Settlement, locked};
use crate::worker::handler::Outcome;
use crate::worker::summary::End;
use crate::worker::{Shared, caught};

/// Maximum number of jobs that are completed together.
const MAX_BATCH: usize = 256;

/// Jobs of a queue that are done and not completed.
pub(crate) struct DoneJobs<E: Engine> {
    state: Mutex<State<E>>,
    changed: Notify,
}

struct State<E: Engine> {
    jobs: Vec<Arc<Claimed<E>>>,
    /// The next claim takes the jobs.
    claim_follows: bool,
    /// A claim has taken jobs, and has not ended.
    are_taken: bool,
    /// All attempts have ended.
    closed: bool,
}

impl<E: Engine> DoneJobs<E> {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new(State {
                jobs: Vec::new(),
                claim_follows: false,
                are_taken: false,
                closed: false,
            }),
            changed: Notify::new(),
        })
    }

    fn state(&self) -> MutexGuard<'_, State<E>> {
        locked(&self.state)
    }

    pub(crate) fn add(&self, job: Arc<Claimed<E>>) {
        self.state().jobs.push(job);
        self.changed.notify_one();
    }

    /// Leaves the jobs to a claim that follows.
    pub(crate) fn hold_for_claim(&self) {
        self.state().claim_follows = true;
    }

    /// Takes jobs for a claim.
    pub(crate) fn take_for_claim(&self) -> Taken<'_, E> {
        let mut state = self.state();
        state.claim_follows = false;
        let jobs = take_some(&mut state.jobs);
        state.are_taken = !jobs.is_empty();
        if !state.jobs.is_empty() {
            self.changed.notify_one();
        }
        Taken { from: self, jobs }
    }

    /// Returns `true` while a claim completes jobs. Another writer may have committed that, and only the claim learns of it.
    pub(crate) fn are_taken(&self) -> bool {
        self.state().are_taken
    }

    /// Ends the wait for a claim, after which no claim follows.
    pub(crate) fn release_hold(&self) {
        self.state().claim_follows = false;
        self.changed.notify_one();
    }

    /// Lets [`DoneJobs::complete_all`] return when no job is left.
    pub(crate) fn close(&self) {
        self.state().closed = true;
        self.changed.notify_one();
    }

    /// Completes all jobs, also those that are added later.
    pub(crate) async fn complete_all(&self, shared: &Shared<E>) {
        // Jobs that a transaction has locked wait beside the others.
        let mut locked = FuturesUnordered::new();
        loop {
            let next = async {
                let (jobs, closed) = {
                    let mut state = self.state();
                    match state.claim_follows && !state.closed {
                        true => (Vec::new(), false),
                        false => (take_some(&mut state.jobs), state.closed),
                    }
                };
                match (jobs.is_empty(), closed) {
                    (false, _) => return Some(complete_free(&jobs, shared).await),
                    (true, true) => return None,
                    (true, false) => self.changed.notified().await,
                }
                Some(Vec::new())
            };
            let waiting = async {
                while locked.next().await.is_some() {}
                std::future::pending().await
            };
            let more = tokio::select! {
                biased;
                more = next => more,
                never = waiting => never,
            };
            match more {
                Some(more) => locked.extend(more.into_iter().map(complete_alone)),
                None => return locked.collect().await,
            }
        }
    }
}

/// Jobs that a claim completes. They return to the others if the claim is dropped before.
pub(crate) struct Taken<'d, E: Engine> {
    from: &'d DoneJobs<E>,
    pub(crate) jobs: Vec<Arc<Claimed<E>>>,
}

impl<E: Engine> Drop for Taken<'_, E> {
    fn drop(&mut self) {
        let mut state = self.from.state();
        state.are_taken = false;
        if !self.jobs.is_empty() {
            state.jobs.append(&mut self.jobs);
            self.from.changed.notify_one();
        }
    }
}

fn take_some<T>(jobs: &mut Vec<T>) -> Vec<T> {
    let rest = jobs.split_off(jobs.len().min(MAX_BATCH));
    std::mem::replace(jobs, rest)
}

/// Returns the completions of jobs that are done.
pub(crate) fn settlements<E: Engine>(jobs: &[Arc<Claimed<E>>]) -> Vec<Settlement<'_>> {
    jobs.iter()
        .map(|job| job.settlement(Ending::Done))
        .collect()
}

/// Records the results of completions.
pub(crate) fn end_all<E: Engine>(jobs: &[Arc<Claimed<E>>], landed: impl IntoIterator<Item = bool>) {
    zip(jobs, landed).for_each(|(job, landed)| job.end(if landed { End::Done } else { End::Lost }));
}

/// Completes jobs.
pub(crate) async fn complete<E: Engine>(jobs: &[Arc<Claimed<E>>], shared: &Shared<E>) {
    join_all(
        complete_free(jobs, shared)
            .await
            .into_iter()
            .map(complete_alone),
    )
    .await;
}

/// Completes jobs in one call, or one by one if that fails. Returns those that are left because they are locked.
async fn complete_free<E: Engine>(
    jobs: &[Arc<Claimed<E>>],
    shared: &Shared<E>,
) -> Vec<Arc<Claimed<E>>> {
    let mut locked = Vec::new();
    match caught(shared.store.try_settle_claims(&settlements(jobs))).await {
        Ok(landed) => zip(jobs, landed).for_each(|(job, landed)| match landed {
            Some(landed) => job.end(if landed { End::Done } else { End::Lost }),
            None => locked.push(Arc::clone(job)),
        }),
        // One of them may be the cause.
        Err(_) => _ = join_all(jobs.iter().cloned().map(complete_alone)).await,
    }
    locked
}

async fn complete_alone<E: Engine>(job: Arc<Claimed<E>>) {
    job.complete(Ok(Outcome::Done)).await;
}
