//! Attempts at jobs: running a handler, then completing the job by its result.

use std::any::Any;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture, join_all};
use serde::de::DeserializeOwned;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, timeout};
use tracing::Instrument as _;

use super::Attempts;
use super::done::DoneJobs;
use super::lapsed::Turn;
use super::limit::RunLimit;
use super::recheck::Recheck;
use super::slots::Completing;
use super::waited::waited;
use crate::backoff::Backoff;
use crate::engine::log::Report;
use crate::engine::{EXPIRED, Engine, Job, Outcome as Ending, Settlement, locked, only};
use crate::error::Result;
use crate::queue::handle::{after_failure, storable};
use crate::stop::StopToken;
use crate::worker::handler::{Attempt, AttemptResult, Handler, Outcome};
use crate::worker::steps::{Memory, Steps};
use crate::worker::summary::End;
use crate::worker::upkeep::claims::HeldClaim;
use crate::worker::upkeep::expiry::Expiry;
use crate::worker::upkeep::report::Reports;
use crate::worker::{Failure, Shared, caught};
use crate::{payload, telemetry, user_code};

/// First and longest pause between attempts to complete a job while the database is unreachable.
const PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(5));
/// Seconds until a job runs again whose transaction could not begin, or has given way to another.
const AFTER_INTERRUPTION_S: i64 = 1;

pub(crate) const CLAIM_LOST: &str = "its lease lapsed, or the job was cancelled";

/// A claimed job on its way through a handler.
pub(crate) struct Claimed<E: Engine> {
    pub(crate) job: Arc<Job>,
    /// Has the queue in the database; `job.queue` may be the name of an outbox.
    reports: Arc<Reports>,
    pub(crate) cancel: StopToken,
    held: HeldClaim<E>,
    expiry: Option<Expiry>,
    run_limit: Option<RunLimit>,
    pub(super) rules: Arc<Recheck<E>>,
    /// The turn of its transaction, if it was taken before the claim.
    pub(super) transaction: Mutex<Option<OwnedSemaphorePermit>>,
    pub(crate) shared: Arc<Shared<E>>,
    pub(crate) claimed: Instant,
    /// The transaction of the attempt has acked the job.
    pub(super) committed: AtomicBool,
    /// The job has expired, or its queue was paused, before its transaction had begun.
    pub(super) is_refused: AtomicBool,
    /// Receives the job when it is done.
    done: Arc<DoneJobs<E>>,
    pub(crate) run: Memory,
    turn: OnceLock<Turn>,
    output: OnceLock<Option<Vec<u8>>>,
    /// Allows the claim of another job when it is dropped.
    slot: Mutex<Option<OwnedSemaphorePermit>>,
}

impl<E: Engine> Claimed<E> {
    pub(crate) fn new(
        shared: &Arc<Shared<E>>,
        queue: &Arc<str>,
        job: Job,
        claimed: Instant,
        transaction: Option<OwnedSemaphorePermit>,
        attempts: &Attempts<E>,
    ) -> Arc<Self> {
        let cancel = shared.cancel.child();
        let held = shared.claims.hold(queue, &job, claimed, cancel.clone());
        telemetry::started(&job.queue, waited(&job));
        if let Some(seam) = shared.store.seam() {
            seam.set_work(Some(("job", job.id, &job.queue)));
        }
        Arc::new(Self {
            expiry: shared
                .expiries
                .watch(&job, (claimed, || shared.claims.now()), &cancel),
            run_limit: attempts.run_limit.map(RunLimit::new),
            rules: Arc::clone(&attempts.rules),
            transaction: Mutex::new(transaction),
            job: Arc::new(job),
            reports: Arc::new(Reports {
                reporter: Arc::clone(&shared.reporter),
                queue: Arc::clone(queue),
                output: Mutex::default(),
                has_progress: AtomicBool::new(false),
            }),
            cancel,
            held,
            shared: Arc::clone(shared),
            claimed,
            committed: AtomicBool::new(false),
            is_refused: AtomicBool::new(false),
            done: Arc::clone(&attempts.done),
            run: Memory::default(),
            turn: OnceLock::new(),
            output: OnceLock::new(),
            slot: Mutex::default(),
        })
    }

    /// Runs a handler. Returns the completion of the job by the result.
    pub(crate) async fn run<S: Send + 'static, T: DeserializeOwned + Send + 'static>(
        self: Arc<Self>,
        state: S,
        handler: Arc<Handler<E, Attempt<S>, T, Outcome>>,
    ) -> Option<Completing> {
        let (mut attempt, claimed) = (self.attempt(state), Arc::clone(&self));
        attempt.steps = Steps::of(&self);
        let result = self.process(async move {
            let payload = payload::decode(&attempt.payload)?;
            claimed.run.run(handler.call(None, attempt, payload)).await
        });
        let result = result.await;
        self.complete_later(result)
    }

    /// Leaves the completion of a job that is done to the task that claims. Others may wait for locks, or
    /// need a statement of their own: their completion is returned.
    pub(crate) fn complete_later(self: Arc<Self>, result: AttemptResult) -> Option<Completing> {
        if self.committed.load(Ordering::Acquire) {
            self.end(End::Done);
            return None;
        }
        if self.is_refused.load(Ordering::Acquire) {
            return Some(Box::pin(async move { self.release(0).await }));
        }
        if matches!(result, Ok(Outcome::Done)) && self.job.unique_key.is_none() {
            let done = Arc::clone(&self.done);
            done.add(self);
            return None;
        }
        Some(Box::pin(async move { self.complete(result).await }))
    }

    pub(crate) fn attempt<S>(&self, state: S) -> Attempt<S> {
        // An earlier call for a batch may have set one.
        locked(&self.reports.output).take();
        Attempt::new(
            state,
            self.cancel.clone(),
            Arc::clone(&self.job),
            Arc::clone(&self.reports),
        )
    }

    fn output(&self) -> Option<&[u8]> {
        let reported = || locked(&self.reports.output).take();
        self.output.get_or_init(reported).as_deref()
    }

    /// Runs the work of a handler in a span of its own, with the application's wrapper and within the
    /// time limit.
    pub(crate) async fn process(
        &self,
        work: impl Future<Output = AttemptResult> + Send + 'static,
    ) -> AttemptResult {
        let (shared, job) = (Arc::clone(&self.shared), Arc::clone(&self.job));
        // All code of the application runs in here: if it panics, the attempt has failed.
        let work = unwound(async move {
            let span = shared.process_span(&job.queue, job.id, job.attempts, &job.headers);
            work.instrument(span).await
        });
        match &self.shared.around {
            None => self.within_limit(work).await,
            Some(around) => {
                let (around, job) = (Arc::clone(around), Arc::clone(&self.job));
                let work = async move { around(job, Box::pin(work)).await };
                self.within_limit(unwound(work)).await
            }
        }
    }

    /// Runs an attempt until its token is cancelled, for whatever cause, and the time that it has after that.
    async fn within_limit(&self, work: impl Future<Output = AttemptResult>) -> AttemptResult {
        let (abort, limit) = (self.shared.limits.abort, self.run_limit.as_ref());
        // The heartbeats keep the limit as well, because the handler may block this thread.
        let _limit = limit.map(|limit| {
            limit.set_left(limit.time);
            self.held.limit(limit.time, abort)
        });
        let mut work = std::pin::pin!(work);
        tokio::select! {
            biased;
            result = &mut work => return result,
            () = self.cancel.cancelled() => {}
            Some(()) = OptionFuture::from(limit.map(RunLimit::reached)) => self.cancel.cancel(),
        }
        let result = timeout(abort, work).await;
        match (result, limit.filter(|limit| limit.left().is_zero())) {
            (Ok(result), _) => result,
            // The worker stops: it drops all attempts now, and releases their jobs in one call.
            _ if self.shared.cancel.is_cancelled() => std::future::pending().await,
            (_, Some(limit)) => Err(format!("timed out after {:?}", limit.time).into()),
            (_, None) => Err("the attempt was cancelled".into()),
        }
    }

    /// Waits outside of the time limit.
    pub(crate) async fn outside_of_limit<T>(&self, wait: impl Future<Output = T>) -> T {
        let (wait, abort) = (std::pin::pin!(wait), self.shared.limits.abort);
        let tell_heartbeats = |left| self.held.set_limit(Some((left, abort)));
        match &self.run_limit {
            Some(limit) => limit.put_off(wait, tell_heartbeats).await,
            None => wait.await,
        }
    }

    /// Notes a write of its run that was requested at this time.
    pub(crate) fn note_write(&self, requested: Instant) {
        self.held.note_half_lease(requested);
        self.run.note_write(requested);
    }

    /// Returns the number of this attempt, which is 1 again when a step has ended.
    pub(crate) fn attempts(&self) -> i64 {
        match self.run.has_progressed() {
            true => 1,
            false => self.job.attempts,
        }
    }

    /// Completes the job by the result of its attempt.
    pub(crate) async fn complete(&self, result: AttemptResult) {
        let job = &*self.job;
        let has_expired = self.has_expired();
        let attempts = self.attempts();
        let text = storable(match &result {
            Ok(Outcome::Retry { .. }) | Err(_) if has_expired => EXPIRED,
            Ok(Outcome::Retry { error, .. } | Outcome::Fail { error }) => error,
            Ok(_) => "",
            Err(failure) => failure.message(),
        });
        let failed = |delay| match after_failure(job, attempts, &text, delay) {
            _ if has_expired => (Ending::Dead { error: &text }, End::Dead),
            dead @ Ending::Dead { .. } => (dead, End::Dead),
            retry => (retry, End::Retried),
        };
        let release = |delay| (Ending::Release { delay }, End::Released);
        let (outcome, end) = match &result {
            Ok(Outcome::Done) => (Ending::Done, End::Done),
            Ok(Outcome::Snooze(after)) => (
                release(self.shared.store.seconds_for(*after)).0,
                End::Snoozed,
            ),
            Ok(Outcome::Retry { after, .. }) => failed(Some(self.shared.store.seconds_for(*after))),
            Ok(Outcome::Fail { .. }) => (Ending::Dead { error: &text }, End::Dead),
            Err(failure) if failure.is_interrupted() => release(AFTER_INTERRUPTION_S),
            // The handler ended early because the worker stops.
            Err(_) if self.shared.cancel.is_cancelled() => release(0),
            Err(_) => failed(None),
        };
        let report = match end {
            End::Retried => Some(Report::Retried),
            End::Dead => Some(Report::Dead),
            _ => result
                .is_err_and(|failure| failure.is_interrupted())
                .then_some(Report::Interrupted),
        };
        if report.is_some() {
            self.shared
                .list_failure(&job.queue, job.id, attempts, &text);
        }
        if end != End::Done {
            self.reports.save_last(job, &self.shared.store).await;
        }
        if self.land(outcome, end).await
            && let Some(report) = report
        {
            self.shared.store.ends().log(report, job, attempts, &text);
        }
    }

    /// Releases the job before its handler has run, to be ready after `delay` seconds.
    pub(crate) async fn release(&self, delay: i64) {
        self.land(Ending::Release { delay }, End::Released).await;
    }

    /// Repeats a call after transient errors, for as long as the claim is held.
    pub(crate) async fn while_held<T, F>(&self, call: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let mut pauses = Backoff::new(PAUSES.0, PAUSES.1);
        loop {
            match caught(call()).await {
                Err(error) if error.is_transient() && self.held.is_held() => {
                    tracing::debug!(error = %format_args!("{error:#}"), job = self.job.id, "a call for a claimed job failed");
                }
                result => return result,
            }
            sleep(pauses.pause()).await;
        }
    }

    /// Ends the claim, and returns `false` if it is lost.
    async fn land(&self, outcome: Ending<'_>, end: End) -> bool {
        let settlement = [self.settlement(outcome)];
        let settle = || self.shared.store.settle_claims(&settlement);
        let landed = match self.run.suspension().filter(|_| end == End::Snoozed) {
            Some(wait) => Box::pin(self.while_held(|| self.suspend(wait))).await,
            None => self.while_held(settle).await.and_then(only),
        };
        match &landed {
            Ok(true) => self.end(end),
            Ok(false) => self.end(End::Lost),
            Err(error) => self.end_because(End::Lost, &format!("{error:#}")),
        }
        landed.unwrap_or(false)
    }

    pub(crate) fn is_lost(&self) -> bool {
        !self.held.is_held()
    }

    pub(crate) fn has_expired(&self) -> bool {
        self.expiry.as_ref().is_some_and(Expiry::has_passed)
    }

    /// Returns `false` if the rules of the queue have changed since the claim, so that the job must not start.
    pub(crate) async fn is_still_allowed(&self) -> bool {
        self.rules
            .allows(&self.job, self.claimed, &self.shared)
            .await
    }

    pub(crate) fn take_slot(&self, slot: Option<OwnedSemaphorePermit>) {
        *locked(&self.slot) = slot;
    }

    pub(crate) fn free_slot(&self) {
        locked(&self.slot).take();
    }

    /// Keeps a turn until the job is completed.
    pub(crate) fn keep(&self, turn: Turn) {
        self.turn.set(turn).ok();
    }

    pub(crate) fn end(&self, end: End) {
        self.end_because(end, CLAIM_LOST);
    }

    fn end_because(&self, end: End, cause: &str) {
        if end == End::Lost {
            self.shared
                .store
                .ends()
                .log(Report::Lost, &self.job, self.attempts(), cause);
        }
        let keeps_output = self.job.has_policy || self.job.member_of.is_some();
        if end == End::Done && !keeps_output && self.output().is_some() {
            self.shared.store.ends().log(
                Report::OutputDropped,
                &self.job,
                self.attempts(),
                "its queue had no `keep_done` at the claim",
            );
        }
        self.held.end(end);
        if let Some(activity) = &self.shared.activity {
            activity.add(&self.reports.queue, end);
        }
        telemetry::ended(
            &self.job.queue,
            end.name(),
            self.shared.claims.now() - self.claimed,
        );
    }

    /// Returns the end of the claim. An ack has the output that the handler had set when it ended.
    pub(crate) fn settlement<'c>(&'c self, outcome: Ending<'c>) -> Settlement<'c> {
        Settlement {
            output: (outcome == Ending::Done).then(|| self.output()).flatten(),
            ..Settlement::of(&self.reports.queue, &self.job, outcome)
        }
    }
}

/// A future of the application around that of an attempt.
pub(crate) type Around = Arc<
    dyn Fn(Arc<Job>, BoxFuture<'static, AttemptResult>) -> BoxFuture<'static, AttemptResult>
        + Send
        + Sync,
>;

/// Completes the jobs of a slot after a panic outside of their attempts.
pub(crate) fn fail_all<E: Engine>(
    jobs: Vec<Arc<Claimed<E>>>,
    panic: Box<dyn Any + Send>,
) -> Completing {
    let failure = panicked(panic);
    Box::pin(async move {
        join_all(jobs.iter().map(|job| job.complete(Err(failure.clone())))).await;
    })
}

/// Converts a panic to a failure.
pub(crate) async fn unwound<T>(
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    AssertUnwindSafe(work)
        .catch_unwind()
        .await
        .unwrap_or_else(|panic| Err(panicked(panic)))
}

fn panicked(panic: Box<dyn Any + Send>) -> Failure {
    let text = user_code::panic_text(panic);
    Failure::from(format!("the handler panicked: {text}"))
}
