//! One of the two engines, and the objects that it has returned.

use alkstore::engine::LAPSED_AFTER;
use alkstore::{Engine, Enqueued, Job, JobHandle, Lock, Result, Store};

use super::observation::Observation;
use super::operation::Operation;
use crate::Harness;
use crate::support::job_of;

/// The number of claims and locks that are kept.
const MAX_HANDLES: usize = 12;

/// An engine with two stores, which act as two processes.
pub(super) struct EngineUnderTest<'h, H: Harness> {
    pub(super) h: &'h H,
    pub(super) stores: [Store<H::Engine>; 2],
    pub(super) known: Known<H::Engine>,
}

/// The objects that an engine has returned, in the same order for both engines.
pub(super) struct Known<E> {
    /// The ids of all enqueued jobs, without those that were rolled back.
    pub(super) jobs: Vec<i64>,
    pub(super) handles: Vec<JobHandle<E>>,
    pub(super) locks: Vec<Lock<E>>,
    /// The tokens of each lock in the order of their acquisitions.
    pub(super) tokens: [Vec<i64>; 2],
    /// Whether error histories are compared, which needs repairs in both engines.
    pub(super) compares_errors: bool,
}

impl<E> Default for Known<E> {
    fn default() -> Self {
        Self {
            jobs: Vec::new(),
            handles: Vec::new(),
            locks: Vec::new(),
            tokens: [Vec::new(), Vec::new()],
            compares_errors: false,
        }
    }
}

impl<E: Engine> Known<E> {
    /// Records enqueued jobs.
    pub(super) fn enqueued(&mut self, ids: &[i64]) -> Observation {
        let position = |id: &i64| {
            self.jobs.push(*id);
            to_i64(self.jobs.len() - 1)
        };
        Observation::Enqueued(ids.iter().map(position).collect())
    }

    /// Records the job that has a key.
    pub(super) fn unique(&mut self, enqueued: Enqueued) -> Observation {
        Observation::Unique(self.position(enqueued.id), enqueued.outcome)
    }

    /// Returns the position of a job. Those that an engine enqueued by itself are recorded now.
    fn position(&mut self, id: i64) -> i64 {
        // An id that was rolled back may have been given again, so the last one counts.
        let known = self.jobs.iter().rposition(|known| *known == id);
        to_i64(known.unwrap_or_else(|| {
            self.jobs.push(id);
            self.jobs.len() - 1
        }))
    }

    /// Returns the id of a job, or sometimes an id without a job.
    pub(super) fn id(&self, pick: usize) -> i64 {
        if pick.is_multiple_of(16) || self.jobs.is_empty() {
            return [0, -1, i64::MAX][pick % 3];
        }
        // Half of the time it is one of the last jobs, because older ones have mostly ended.
        let among = if pick.is_multiple_of(2) {
            4
        } else {
            usize::MAX
        };
        let among = among.min(self.jobs.len());
        self.jobs[self.jobs.len() - 1 - pick / 2 % among]
    }

    /// Returns the job with its position instead of its id.
    pub(super) fn job(&self, job: &Job) -> Job {
        // An id that was rolled back may have been given again, so the last one counts.
        let position = self.jobs.iter().rposition(|id| *id == job.id);
        job_of! {
            id: position.map_or(-1, to_i64),
            place: job.place.map(|_| 0),
            joined_at: None,
            // Only an engine with workflows records a requeued job's original id.
            run_id: None,
            is_unstarted: false,
            // An engine need not note lapses.
            last_error: job.last_error.as_ref().map(|error| error.replace(LAPSED_AFTER, "")),
            errors: if self.compares_errors { job.errors.clone() } else { Vec::new() },
            ..job.clone()
        }
    }

    pub(super) fn found(&self, job: Option<&Job>) -> Observation {
        Observation::Job(job.map(|job| Box::new(self.job(job))))
    }

    /// Records claims.
    pub(super) fn claimed(&mut self, handles: Vec<JobHandle<E>>) -> Observation {
        for handle in &handles {
            self.position(handle.id);
        }
        let jobs = handles.iter().map(|handle| self.job(handle)).collect();
        self.handles.extend(handles);
        let surplus = self.handles.len().saturating_sub(MAX_HANDLES);
        self.handles.drain(..surplus);
        Observation::Claimed(jobs)
    }

    /// Returns a recorded claim, if there is any.
    pub(super) fn handle(&self, pick: usize) -> Option<&JobHandle<E>> {
        self.handles.get(pick % self.handles.len().max(1))
    }

    /// Removes a recorded claim, if there is any.
    pub(super) fn take_handle(&mut self, pick: usize) -> Option<JobHandle<E>> {
        let position = pick % self.handles.len().max(1);
        (position < self.handles.len()).then(|| self.handles.remove(position))
    }

    /// Records a lock, and returns the position of its token. A token that does not grow gets the
    /// position of an older one, or none.
    pub(super) fn locked(&mut self, name: usize, lock: Option<Lock<E>>) -> Observation {
        let Some(lock) = lock else {
            return Observation::Locked(None);
        };
        let (token, tokens) = (lock.token(), &mut self.tokens[name]);
        if tokens.last().is_none_or(|last| *last < token) {
            tokens.push(token);
        }
        let position = tokens.iter().position(|known| *known == token);
        self.locks.push(lock);
        let surplus = self.locks.len().saturating_sub(MAX_HANDLES);
        self.locks.drain(..surplus);
        Observation::Locked(Some(position.unwrap_or(usize::MAX)))
    }
}

fn to_i64(position: usize) -> i64 {
    i64::try_from(position).unwrap_or(i64::MAX)
}

impl<'h, H: Harness> EngineUnderTest<'h, H> {
    pub(super) async fn new(h: &'h H) -> Self {
        Self {
            h,
            stores: [h.open().await, h.open().await],
            known: Known::default(),
        }
    }

    /// Runs one operation.
    pub(super) async fn run(&mut self, operation: &Operation) -> Observation {
        Observation::of(self.try_to(operation).await)
    }

    async fn try_to(&mut self, operation: &Operation) -> Result<Observation> {
        match operation {
            Operation::Queue(store, operation) => self.queue(*store, operation).await,
            Operation::Policy(store, operation) => self.policy(*store, operation).await,
            Operation::Claim(operation) => self.claim(operation).await,
            Operation::Stream(store, operation) => self.stream(*store, operation).await,
            Operation::Lock(store, operation) => self.lock(*store, operation).await,
            Operation::Outbox(store, operation) => self.outbox(*store, operation).await,
            Operation::Schedule(store, operation) => self.schedule(*store, operation).await,
            Operation::Tx(store, operation) => self.tx(*store, operation).await,
            Operation::Advance(seconds) => {
                self.h.advance(*seconds);
                Ok(Observation::Nothing)
            }
            Operation::Reopen { store, close } => {
                if *close {
                    self.stores[*store].close().await;
                }
                self.stores[*store] = self.h.open().await;
                Ok(Observation::Nothing)
            }
            Operation::ReadStoredData => self.stored_data().await,
        }
    }
}
