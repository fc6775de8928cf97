//! The slots of a queue: tasks that run its claimed jobs one after another.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, sleep_until, timeout};

use super::attempt::{Claimed, fail_all};
use super::prefetch::RunTimes;
use crate::engine::{Engine, LONGEST_WAIT, locked};
use crate::stop::StopToken;
use crate::worker::Shared;
use crate::worker::summary::End;

/// Time after which a task whose jobs do not wait for anything lets the others of its thread run.
const TURN: Duration = Duration::from_micros(200);
/// Time for aborted attempts to be dropped. One that blocks its thread cannot be.
const DROP_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs an attempt at the jobs of one slot, type-erased. The slot is free while the returned future runs.
pub(crate) type Start<E> =
    Arc<dyn Fn(&[Arc<Claimed<E>>]) -> BoxFuture<'_, Option<Completing>> + Send + Sync>;

/// Completes jobs that are not left to the task that claims.
pub(crate) type Completing = BoxFuture<'static, ()>;

/// The jobs of one slot.
struct Group<E: Engine> {
    jobs: Vec<Arc<Claimed<E>>>,
    /// Allows the claim of other jobs when it is dropped.
    permit: Option<OwnedSemaphorePermit>,
    since: Instant,
}

/// The slots of a queue. When they are dropped, so are the attempts.
pub(crate) struct Slots<E: Engine>(Arc<Inner<E>>);

struct Inner<E: Engine> {
    start: Start<E>,
    /// Maximum number of jobs of a group.
    size: usize,
    began_to_fill: Notify,
    /// No job starts after it is cancelled.
    stop: StopToken,
    state: Mutex<State<E>>,
    tasks: Mutex<JoinSet<()>>,
}

struct State<E: Engine> {
    /// Number of slots without a task.
    free: usize,
    /// Jobs that have not started, in the order of their claims.
    waiting: VecDeque<Group<E>>,
    /// A batch that waits for more jobs.
    filling: Option<Group<E>>,
    ran: RunTimes,
}

impl<E: Engine> Slots<E> {
    pub(crate) fn new(slots: usize, size: usize, start: &Start<E>, stop: &StopToken) -> Self {
        let state = State {
            free: slots,
            waiting: VecDeque::new(),
            filling: None,
            ran: RunTimes::default(),
        };
        Self(Arc::new(Inner {
            start: Arc::clone(start),
            size,
            began_to_fill: Notify::new(),
            stop: stop.clone(),
            state: Mutex::new(state),
            tasks: Mutex::default(),
        }))
    }

    /// Adds claimed jobs, which start in this order as soon as slots are free. Each group gets one of the `permits`. The last
    /// one fills further if it `may_wait`.
    pub(crate) fn add(
        &self,
        jobs: Vec<Arc<Claimed<E>>>,
        mut permits: OwnedSemaphorePermit,
        may_wait: bool,
    ) {
        let (since, mut state) = (Instant::now(), locked(&self.0.state));
        for job in jobs {
            // The batch that a claim was to fill may have started meanwhile, so the permits can run out.
            let group = state.filling.get_or_insert_with(|| Group {
                jobs: Vec::with_capacity(1),
                permit: permits.split(1),
                since,
            });
            group.jobs.push(job);
            if group.jobs.len() == self.0.size {
                state.close(since);
            }
        }
        match state.filling {
            Some(_) if may_wait => self.0.began_to_fill.notify_one(),
            _ => state.close(since),
        }
        self.start_waiting(state);
    }

    /// Returns the number of jobs that a batch waits for.
    pub(crate) fn room(&self) -> usize {
        match self.0.size {
            1 => 0,
            size => locked(&self.0.state)
                .filling
                .as_ref()
                .map_or(0, |batch| size - batch.jobs.len()),
        }
    }

    /// Starts each batch that has waited for this time. Never returns.
    pub(crate) async fn start_overdue(&self, wait: Duration) {
        let due_at =
            |state: &State<E>| Some(state.filling.as_ref()?.since + wait.min(LONGEST_WAIT));
        loop {
            let next = due_at(&locked(&self.0.state));
            match next {
                Some(at) => sleep_until(at).await,
                None => self.0.began_to_fill.notified().await,
            }
            let (now, mut state) = (Instant::now(), locked(&self.0.state));
            if due_at(&state).is_some_and(|at| at <= now) {
                state.close(now);
                self.start_waiting(state);
            }
        }
    }

    fn start_waiting(&self, mut state: MutexGuard<'_, State<E>>) {
        let started = state.free.min(state.waiting.len());
        state.free -= started;
        drop(state);
        let mut tasks = locked(&self.0.tasks);
        while tasks.try_join_next().is_some() {}
        for _ in 0..started {
            tasks.spawn(Arc::clone(&self.0).run());
        }
    }

    /// Returns the times of the attempts that have ended since the last call.
    pub(crate) fn take_run_times(&self) -> RunTimes {
        std::mem::take(&mut locked(&self.0.state).ran)
    }

    /// Returns the time since which the next job waits for a slot.
    pub(crate) fn waiting_since(&self) -> Option<Instant> {
        locked(&self.0.state)
            .waiting
            .front()
            .map(|group| group.since)
    }

    /// Releases the jobs that have not started.
    pub(crate) fn release_waiting(&self) {
        let waiting = locked(&self.0.state).take_waiting();
        if !waiting.is_empty() {
            locked(&self.0.tasks).spawn(async move {
                let jobs = waiting.iter().flat_map(|group| &group.jobs);
                join_all(jobs.map(|job| job.release(0))).await;
            });
        }
    }

    /// Waits until all attempts have ended.
    pub(crate) async fn ended(&self) {
        while poll_fn(|cx| locked(&self.0.tasks).poll_join_next(cx))
            .await
            .is_some()
        {}
    }

    /// Lets running attempts end: after the grace their tokens are cancelled, and then their futures are
    /// dropped.
    pub(crate) async fn end(&self, shared: &Shared<E>) {
        tokio::select! {
            () = self.ended() => return,
            () = shared.grace_is_over() => {}
        }
        shared.cancel.cancel();
        if timeout(shared.limits.abort, self.ended()).await.is_err() {
            locked(&self.0.tasks).abort_all();
            timeout(DROP_TIMEOUT, self.ended()).await.ok();
        }
    }
}

impl<E: Engine> State<E> {
    /// Lets the batch that fills wait for a slot.
    fn close(&mut self, since: Instant) {
        let batch = self.filling.take().map(|batch| Group { since, ..batch });
        self.waiting.extend(batch);
    }

    fn take_waiting(&mut self) -> VecDeque<Group<E>> {
        self.close(Instant::now());
        std::mem::take(&mut self.waiting)
    }
}

impl<E: Engine> Drop for Slots<E> {
    fn drop(&mut self) {
        // A task that just passes its slot on would start another one after the abort.
        let waiting = locked(&self.0.state).take_waiting();
        // The tasks refer to the set that aborts them.
        locked(&self.0.tasks).abort_all();
        drop(waiting);
    }
}

impl<E: Engine> Inner<E> {
    /// Runs jobs until none waits.
    async fn run(self: Arc<Self>) {
        let (mut begun, mut ran) = (Instant::now(), None);
        while let Some(group) = self.next(ran.take()) {
            let Some(Group { jobs, permit, .. }) = self.admit(group).await else {
                continue;
            };
            // A handler in a transaction frees its slot before the commit.
            jobs[0].take_slot(permit);
            let started = Instant::now();
            let mut has_waited = false;
            let completing = {
                let attempt = async { (self.start)(&jobs).await };
                let mut attempt = pin!(AssertUnwindSafe(attempt).catch_unwind());
                poll_fn(|cx| {
                    let ended = attempt.as_mut().poll(cx);
                    has_waited |= ended.is_pending();
                    ended
                })
                .await
            };
            jobs[0].free_slot();
            ran = Some(started.elapsed());
            // The state of the application may panic when it is cloned for an attempt.
            let completing = completing.unwrap_or_else(|panic| Some(fail_all(jobs, panic)));
            if let Some(completing) = completing {
                self.pass_on(ran);
                return completing.await;
            }
            if !has_waited && begun.elapsed() > TURN {
                yield_now().await;
                has_waited = true;
            }
            if has_waited {
                begun = Instant::now();
            }
        }
    }

    /// Returns the jobs that may still start, and ends the claims of the others.
    async fn admit(&self, mut group: Group<E>) -> Option<Group<E>> {
        let is_allowed = group.jobs.first()?.is_still_allowed().await && !self.stop.is_cancelled();
        // They run elsewhere.
        let lost = group.jobs.extract_if(.., |job| job.is_lost());
        lost.for_each(|job| job.end(End::Lost));
        let refused = group
            .jobs
            .extract_if(.., |job| !is_allowed || job.has_expired());
        let refused: Vec<_> = refused.collect();
        let (admitted, permit) = match group.jobs.is_empty() {
            true => (None, group.permit),
            false => (Some(group), None),
        };
        if !refused.is_empty() {
            locked(&self.tasks).spawn(async move {
                join_all(refused.iter().map(|job| job.release(0))).await;
                drop(permit);
            });
        }
        admitted
    }

    /// Returns the next jobs, or frees the slot of the calling task.
    fn next(&self, ran: Option<Duration>) -> Option<Group<E>> {
        let mut state = locked(&self.state);
        state.ran.add(ran);
        let next = match self.stop.is_cancelled() {
            true => None,
            false => state.waiting.pop_front(),
        };
        state.free += usize::from(next.is_none());
        next
    }

    /// Passes the slot of the calling task on to a new one, if jobs wait for it.
    fn pass_on(self: &Arc<Self>, ran: Option<Duration>) {
        let mut state = locked(&self.state);
        state.ran.add(ran);
        if state.waiting.is_empty() {
            state.free += 1;
        } else {
            drop(state);
            locked(&self.tasks).spawn(Arc::clone(self).run());
        }
    }
}
