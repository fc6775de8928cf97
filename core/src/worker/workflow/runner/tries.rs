//! Storing the failed tries of a `try_step`.
//!
//! The step has one row. Between tries its kind is `Retry`, and the workflow is suspended on it as
//! on a sleep. The row ends up as an ordinary step, or as `Failed`. In a branch of `all`, only the
//! branch stops between tries, and `all` suspends the workflow once the others have ended.

use std::sync::atomic::Ordering;

use super::WorkflowRunner;
use crate::engine::log::Report;
use crate::engine::log::loggable;
use crate::engine::{Engine, SavedStep, StepKind};
use crate::outlined::outlined;
use crate::worker::Failure;
use crate::worker::jobs::executor::attempt::renew_limit;
use crate::worker::workflow::encode;
use crate::worker::workflow::replay::{Lookup, StepError, StepGuard, in_step};
use crate::worker::workflow::retry::{FailedTries, StepRetry};

impl<E: Engine> WorkflowRunner<E> {
    /// Delivers a request that has ended the delay. Otherwise suspends again if the job was claimed before
    /// the next try is due, which happens after a crash between saving a try and suspending.
    pub(super) async fn finish_backoff<'s>(
        &self,
        step: StepGuard<'s>,
    ) -> Result<Lookup<'s>, StepError> {
        if step.is_cancellable && self.replay.hears_requests() {
            let run_id = self.claimed.job.run_or_own_id();
            let request = self.with_retries(|| self.store().cancel_requested_at(run_id));
            if outlined(request).await?.is_some() {
                // A deploy has moved a cancellable step into a branch, which can't store a cancellation. Try it
                // now, because the request would end every suspension at this step.
                if step.branch.is_some() && !self.replay.phase().owes() {
                    return Ok(Lookup::Open(step));
                }
                return outlined(self.cancel_wait(step)).await.map(Lookup::Failed);
            }
        }
        let is_ahead = |at: &i64| Some(*at) > self.claimed.job.claimed_at;
        let Some(at) = step.next_try_at.filter(is_ahead) else {
            return Ok(Lookup::Open(step));
        };
        Err(self.await_next_try(step, at))
    }

    /// Stops the step's branch, or else suspends the workflow.
    fn await_next_try(&self, mut step: StepGuard<'_>, at: i64) -> StepError {
        if step.stop_branch_until(at) {
            StepError::Halted
        } else {
            self.suspend(step, at)
        }
    }

    pub(super) async fn store_failed_try(
        &self,
        mut step: StepGuard<'_>,
        retry: StepRetry,
        failure: Failure,
    ) -> Result<Failure, StepError> {
        let name = step.name;
        // The body may have failed only because we told it to stop, for example during a deploy.
        // That mustn't make the workflow compensate. Keep only the message, because a permanent
        // failure would kill the job.
        if self.claimed.token().is_cancelled() {
            return Err(self.end_with(in_step(name, failure.message().into())));
        }
        let mut failed = FailedTries::new(step.failed_tries.saturating_add(1), &failure);
        let requested = self.store().seconds_for(failure.after);
        // Jitter would change the order of branches' tries, which the crash explorer must reproduce.
        let has_jitter = step.branch.is_none() || self.injector().is_none();
        let delay = (retry.delay_after(&failed, has_jitter)).map(|usual| usual.max(requested));
        failed.branch = step.branch;
        failed.is_throttled =
            step.branch.is_some() && delay.is_some() && failure.min_delay().is_some();
        failed.is_cancellable =
            delay.is_some() && (retry.is_cancellable || self.replay.phase().owes());
        let streak = step
            .streak
            .filter(|(_, is_polling)| *is_polling == failed.is_polling);
        let since = streak.map(|(since, _)| since).or_else(|| self.store_time());
        failed.since = since.filter(|_| delay.is_some());
        // Running out of tries is a failure, even for a poll.
        failed.is_polling &= delay.is_some();
        if delay.is_none() {
            let job = &self.claimed.job;
            failed.is_standalone = job.member_of.is_none() && job.has_known_past();
            failed.has_key = job.unique_key.is_some();
        }
        step.is_throttled = failed.is_throttled;
        let (saved, value) = self.save_try(&mut step, &failed, delay).await?;
        if let SavedStep::Waits(at) = saved {
            return Err(self.await_next_try(step, at));
        }
        if delay.is_none() {
            self.replay.record_final_try(&step);
        }
        self.apply_saved(step, Some(&value), saved)?;

        let error = &*loggable(&failed.error);
        tracing::warn!(
            error,
            step = name,
            tries = failed.tries,
            "a step failed for the last time"
        );
        Ok(failed.into_failure(name))
    }

    /// Saves and reports a failed try, which is the last if there is no delay. Also returns the step's value.
    async fn save_try(
        &self,
        step: &mut StepGuard<'_>,
        failed: &FailedTries,
        delay_s: Option<i64>,
    ) -> Result<(SavedStep, Vec<u8>), StepError> {
        let name = step.name;
        let value = encode(name, failed)?;
        // Postgres can't store NUL in text.
        let error = failed.error.replace('\0', "\u{fffd}");
        let error = format!("step {name:?}, try {}: {error}", failed.tries);
        let _writing = self.lock_writes().await;
        // In a loop, the next try would begin a new attempt. A sibling only pauses the limit while it holds the lock.
        if step.branch.is_some() {
            renew_limit(&self.tracker, &self.claimed);
        }
        let mut new = self.new_step(step, Some(&value), None);
        new.error = (!failed.is_polling).then_some(&error);
        new.changes_job = true;
        new.timeout_s = delay_s;
        new.kind = delay_s.map_or(StepKind::Failed, |_| StepKind::Retry);
        let saved = self.save_without_tx(&new).await?;
        if let SavedStep::Waits(_) = saved {
            self.replay.note_stored(name);
        }
        if saved != SavedStep::ClaimLost && !failed.is_polling {
            self.claimed.has_failed_try.store(true, Ordering::Relaxed);
            if delay_s.is_some() {
                let log = self.store().attempt_log();
                log.log(Report::FailedTry, &self.claimed.job, failed.tries, &error);
            }
        }
        Ok((saved, value))
    }

    /// Estimates the database's clock from the time of the claim, without a query.
    fn store_time(&self) -> Option<i64> {
        let elapsed = self
            .tracker
            .shared
            .now()
            .saturating_duration_since(self.claimed.claimed_at);
        Some(
            self.claimed
                .job
                .claimed_at?
                .saturating_add_unsigned(elapsed.as_secs()),
        )
    }
}
