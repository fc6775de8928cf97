//! Handlers that take several jobs in one call.
//!
//! Each job is still an attempt of its own, with its own span, wrapper and run limit. That attempt
//! just waits for its share of the handler's result.
//!
//! One bad job must not kill its neighbours, so a batch can take several calls:
//!
//! - If a call fails as a whole, each job is rerun alone, and only then uses an attempt.
//! - If a call times out, the same goes for jobs on their last attempt. The others use an attempt,
//!   because rerunning them all could block the slot for a run limit each.
//! - If some jobs fail in a transaction, it rolls back and the rest are rerun together.
//! - If the ack finds a job locked, the batch is rerun in halves. That isolates a job that stays
//!   locked, but costs only two calls if the lock was our own heartbeat's.

use std::collections::VecDeque;
use std::future::{pending, ready};
use std::iter::zip;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::join_all;
use tokio::sync::oneshot;

use super::transaction::{NOT_RUN, acquire_permit, begin, commit};
use super::{attempt, gate};
use crate::engine::Engine;
use crate::outlined::outlined;
use crate::worker::failure::{Failure, catch_panic};
use crate::worker::handler::{AttemptResult, Outcome, Outcomes};
use crate::worker::jobs::claimed::{CLAIM_LOST, ClaimedJob, Verdict};
use crate::worker::jobs::tracker::Tracker;
use crate::worker::untyped::{Decode, Decoded, JobBatchHandler};

type Jobs = Vec<Arc<ClaimedJob>>;

/// What happens to a job after a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Then {
    Finish,
    RerunTogether,
    RerunInHalves,
    RerunAlone,
}

pub(super) struct BatchExecutor<E: Engine> {
    pub(super) handler: JobBatchHandler<E>,
    /// Whether the source has a `wait`.
    pub(super) waits_to_fill: bool,
}

impl<E: Engine> BatchExecutor<E> {
    pub(super) async fn execute(&self, tracker: &Arc<Tracker<E>>, jobs: &[Arc<ClaimedJob>]) {
        // A job that has failed every time so far is likely to spoil this call too.
        let keeps_failing = |job: &Arc<ClaimedJob>| job.is_last_attempt() && job.attempts() > 1;
        let (alone, together): (Jobs, Jobs) = jobs.iter().cloned().partition(keeps_failing);
        let mut calls = VecDeque::from([together]);
        calls.extend(alone.into_iter().map(|job| vec![job]));

        while let Some(jobs) = calls.pop_front() {
            let Some(first) = jobs.first() else { continue };
            let mut permit = None;
            if self.handler.in_tx {
                permit = Some(acquire_permit(tracker, first).await);
            }
            let jobs = gate::pass_batch(tracker, jobs, self.waits_to_fill).await;
            if permit.as_ref().is_some_and(|permit| !permit.is_held()) {
                // The gate has removed the first job. The others wait for a permit again.
                calls.push_front(jobs);
                continue;
            }

            let (jobs, payloads) = decode_all(tracker, jobs, self.handler.decode).await;
            let results = outlined(self.run_attempts(tracker, &jobs, payloads)).await;
            let had_neighbours = jobs.len() > 1;
            let mut together = Vec::new();
            let mut halved = Vec::new();
            for (job, (result, mut then)) in zip(jobs, results) {
                if job.token().is_cancelled() {
                    then = after_cancel(&job, &result, had_neighbours);
                }
                match then {
                    Then::Finish => tracker.finish(&job, Verdict::Returned(result)),
                    Then::RerunTogether => together.push(job),
                    Then::RerunInHalves => halved.push(job),
                    Then::RerunAlone => calls.push_back(vec![job]),
                }
            }
            let second_half = halved.split_off(halved.len() / 2);
            calls.extend([halved, second_half]);
            calls.push_front(together);
        }
    }

    /// Runs one attempt per job, all served by a single call of the handler.
    async fn run_attempts(
        &self,
        tracker: &Arc<Tracker<E>>,
        jobs: &[Arc<ClaimedJob>],
        payloads: Vec<Decoded>,
    ) -> Vec<(AttemptResult, Then)> {
        let mut senders = Vec::new();
        let mut attempts = Vec::new();
        for job in jobs {
            let (sender, result) = oneshot::channel();
            senders.push(sender);
            attempts.push(attempt::run(tracker, job, async { result.await? }).boxed());
        }

        let mut thens = vec![Then::Finish; jobs.len()];
        let call = async {
            let mut called = Vec::new();
            let mut inputs = Vec::new();
            let mut replies = Vec::new();
            for (index, (payload, sender)) in zip(payloads, senders).enumerate() {
                // The `around` wrapper may have refused a job by dropping its attempt.
                if !sender.is_closed() {
                    called.push(Arc::clone(&jobs[index]));
                    inputs.push(payload);
                    replies.push((index, sender));
                }
            }
            let results = match catch_panic(self.call(tracker, &called, inputs)).await {
                Ok(results) => results,
                Err(failure) if called.len() == 1 => vec![(Err(failure), Then::Finish)],
                Err(failure) => vec![(Err(failure), Then::RerunAlone); called.len()],
            };
            for ((index, sender), (result, then)) in zip(replies, results) {
                thens[index] = then;
                // The attempt is gone if it was cancelled or timed out.
                sender.send(result).ok();
            }
            pending().await
        };
        // Once every attempt has given up, this drops the handler.
        let results = tokio::select! {
            biased;
            results = join_all(attempts) => results,
            never = call => never,
        };
        zip(results, thens).collect()
    }

    /// Calls the handler. An error means that the call failed as a whole.
    async fn call(
        &self,
        tracker: &Arc<Tracker<E>>,
        jobs: &[Arc<ClaimedJob>],
        payloads: Vec<Decoded>,
    ) -> Result<Vec<(AttemptResult, Then)>, Failure> {
        if jobs.is_empty() {
            return Ok(Vec::new());
        }
        let mut tx = None;
        if self.handler.in_tx {
            match begin(tracker, jobs).await {
                Ok(Some(begun)) => tx = Some(begun),
                Ok(None) => return Ok(vec![(NOT_RUN, Then::RerunTogether); jobs.len()]),
                Err(failure) => return Ok(vec![(Err(failure), Then::Finish); jobs.len()]),
            }
        }

        let attempts = jobs.iter().map(|job| job.context()).collect();
        let call = self.handler.call(tx.as_mut(), attempts, payloads);
        let mut results = match call.await? {
            Outcomes::All(outcome) => vec![Ok(outcome); jobs.len()],
            Outcomes::Each(results) => results,
        };
        results.resize(jobs.len(), Err("the handler returned no result".into()));

        let is_done = |result: &AttemptResult| *result == Ok(Outcome::Done);
        if let Some(tx) = tx {
            if results.iter().all(is_done) {
                let held = match commit(tracker, jobs, tx).await {
                    Err(locked) if locked.is_interrupted() && jobs.len() > 1 => {
                        return Ok(vec![(Err(locked), Then::RerunInHalves); jobs.len()]);
                    }
                    held => held?,
                };
                for (result, _) in zip(&mut results, held).filter(|(_, held)| !held) {
                    *result = Err(CLAIM_LOST.into());
                }
            } else {
                tx.rollback().await.ok();
            }
        }
        let is_rolled_back = self.handler.in_tx && !results.iter().all(is_done);
        let with_next_step = |result| {
            if is_rolled_back && is_done(&result) {
                (NOT_RUN, Then::RerunTogether)
            } else {
                (result, Then::Finish)
            }
        };
        Ok(results.into_iter().map(with_next_step).collect())
    }
}

/// A job whose token was cancelled isn't rerun, unless a timeout that may have been a neighbour's
/// fault would otherwise kill it.
fn after_cancel(job: &ClaimedJob, result: &AttemptResult, had_neighbours: bool) -> Then {
    let has_failed = matches!(result, Err(_) | Ok(Outcome::Retry { .. }));
    let would_die = has_failed && job.is_last_attempt();
    match &job.run_limit {
        Some(limit) if would_die && had_neighbours && !job.interrupt.is_cancelled() => {
            limit.replace_token(&job.interrupt);
            Then::RerunAlone
        }
        _ => Then::Finish,
    }
}

/// Returns the jobs whose payloads decode, and fails the others.
async fn decode_all<E: Engine>(
    tracker: &Tracker<E>,
    jobs: Jobs,
    decode: Decode,
) -> (Jobs, Vec<Decoded>) {
    let mut decoded = (Vec::new(), Vec::new());
    let mut failures = Vec::new();
    for job in jobs {
        match catch_panic(async { Ok(decode(&job.job.payload)?) }).await {
            Ok(payload) => decoded.extend([(job, payload)]),
            // Run as an attempt, so that the wrapper and the span see the failure.
            Err(failure) => failures.push(async move {
                let result = attempt::run(tracker, &job, ready(Err(failure))).await;
                tracker.finish(&job, Verdict::Returned(result));
            }),
        }
    }
    join_all(failures).await;
    decoded
}
