//! Putting off a workflow whose handler doesn't match its stored steps.
//!
//! Only a deploy can help, so a refusal uses no attempt. Each error is stored once. Repeating it would
//! push out the earlier errors, which tell a restart what may have taken effect.

use std::sync::atomic::Ordering;

use super::claimed::ClaimedJob;
use super::completer::settle;
use super::tracker::Tracker;
use crate::engine::log::Report;
use crate::engine::{Engine, Job, JobError, Outcome, Scope};
use crate::error::storable;
use crate::operate::restart::stored_failure::refused_since;
use crate::worker::Failure;
use crate::worker::summary::End;

/// During a rolling deploy, another worker can take over soon.
const MIN_DELAY_S: i64 = 5;
/// A bad deploy can stop very many workflows, whose replays must not crowd out the others.
const MAX_DELAY_S: i64 = 600;

/// How many different refusals in a row are stored. Steps in hash order give another text on every try.
const MAX_STORED: usize = 3;

#[derive(Debug)]
pub(crate) struct Refusal {
    pub(crate) cause: Failure,
    /// When the workflow last began a wait. A refusal from before that has healed.
    pub(crate) suspended_at: Option<i64>,
}

impl Refusal {
    pub(super) async fn write<E: Engine>(self, tracker: &Tracker<E>, claimed: &ClaimedJob) {
        let (shared, job, claim) = (&tracker.shared, &claimed.job, claimed.claim_id());
        let (store, attempts) = (&shared.store, claimed.attempts());
        let error = &*storable(self.cause.message());
        shared.record_failure(&job.queue, job.id, attempts, error);
        if let Some(injector) = store.fault_injector() {
            injector.report_mistake(error.to_owned());
        }

        // A claim doesn't return the job's errors.
        let read = || async {
            let engine = store.engine_if_open()?;
            (engine.find_job(Scope::AutoCommit, claim.queue, claim.id)).await
        };
        let stored = tracker.retry_while_leased(claimed, read).await;
        let stored = stored.ok().flatten();
        let since = (stored.as_ref().and_then(refused_since))
            .filter(|since| Some(*since) >= self.suspended_at);
        let is_news = since.is_none() || stored.is_some_and(|job| has_other_cause(&job, error));
        let waited = (job.claimed_at.zip(since)).map_or(0, |(now, since)| now - since);
        // No deploy can happen during a drain, so the next try comes after its end.
        let past_drain = (shared.drain_left_s.load(Ordering::Relaxed)).saturating_add(1);
        let delay = (waited.clamp(MIN_DELAY_S, MAX_DELAY_S))
            .max(store.seconds_for(self.cause.after))
            .max(past_drain);

        let mut outcome = Outcome::Release { delay };
        if is_news {
            store
                .attempt_log()
                .log(Report::Refused, job, attempts, error);
            // A release stores no error, and a retry keeps the attempt. The refund isn't repeated after
            // a failure, because that could return an earlier attempt too.
            if matches!(store.engine().refund_attempt(&claim).await, Ok(true)) {
                outcome = Outcome::Retry { delay, error };
            }
        }
        let written = settle(tracker, claimed, outcome).await;
        if claimed.may_owe() {
            store.cancel_if_requested(claim.queue, job).await;
        }
        tracker.remove(claimed, End::Retried, written);
    }
}

/// Returns whether a job that is already stored as refused should get this error instead.
fn has_other_cause(job: &Job, error: &str) -> bool {
    let is_refusal = |stored: &&JobError| stored.message.starts_with(JobError::REFUSED_CHANGE);
    let refusals = job.errors.iter().rev().take_while(is_refusal);
    job.last_error.as_deref() != Some(error) && refusals.count() < MAX_STORED
}
