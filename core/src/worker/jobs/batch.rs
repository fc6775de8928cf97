//! Handlers that get several jobs at once.
//!
//! Each job is an attempt of its own, with its span, wrapper and time limit, which waits for its share of the answer. A job
//! that gets none because of another one is part of a further call.

use std::collections::VecDeque;
use std::future::{pending, ready};
use std::iter::{repeat_n, zip};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::StreamExt as _;
use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use rustc_hash::FxHashMap;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;

use super::attempt::{CLAIM_LOST, Claimed, unwound};
use super::recheck::FRESH;
use super::slots::Completing;
use super::transaction::{NOT_RUN, begin, commit};
use crate::engine::Engine;
use crate::payload;
use crate::worker::Failure;
use crate::worker::handler::{AttemptBatch, AttemptResult, Handler, Outcome, Outcomes};
use crate::worker::summary::End;

type Jobs<E> = Vec<Arc<Claimed<E>>>;
type BatchHandler<E, S, T> = Handler<E, AttemptBatch<S>, Vec<T>, Outcomes>;

/// The step of a job after a call of the handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    /// It ends by its result.
    End,
    /// It was rolled back because of other jobs, and runs again without them.
    Again,
    /// The call has failed as a whole, and any job may be the cause.
    Alone,
}

/// Runs the jobs of a slot. Returns their completion.
pub(crate) async fn run_batch<E: Engine, S: Clone, T: DeserializeOwned>(
    jobs: &[Arc<Claimed<E>>],
    may_have_filled: bool,
    state: &S,
    handler: &BatchHandler<E, S, T>,
) -> Option<Completing> {
    // A job that outlasts the time limit fails all others of its call.
    let is_last_try = |job: &Arc<Claimed<E>>| job.job.attempts >= job.job.max_attempts.max(2);
    let (alone, together): (Jobs<E>, Jobs<E>) = latest(jobs).into_iter().partition(is_last_try);
    let mut calls = VecDeque::from_iter(
        [together]
            .into_iter()
            .chain(alone.into_iter().map(|job| vec![job])),
    );
    let mut completing = FuturesUnordered::new();
    while let Some(jobs) = calls.pop_front() {
        let (jobs, payloads) = admit(jobs, may_have_filled, &mut completing).await;
        // A completion may wait for a transaction that holds its job.
        let others = async {
            while completing.next().await.is_some() {}
            pending().await
        };
        let ended = tokio::select! {
            biased;
            never = others => never,
            ended = Box::pin(call(jobs, state, payloads, handler)) => ended,
        };
        let mut again = Vec::new();
        for (job, result, next) in ended {
            let has_ended = job.cancel.is_cancelled() || job.is_refused.load(Ordering::Acquire);
            match next {
                Next::Again if !has_ended => again.push(job),
                Next::Alone if !has_ended => calls.push_back(vec![job]),
                _ => completing.extend(job.complete_later(result)),
            }
        }
        if !again.is_empty() {
            calls.push_front(again);
        }
    }
    (!completing.is_empty()).then(|| -> Completing { Box::pin(completing.collect()) })
}

/// Returns the latest claim of each job, and ends the others: they have lapsed unnoticed while the batch filled.
fn latest<E: Engine>(jobs: &[Arc<Claimed<E>>]) -> Jobs<E> {
    let latest: FxHashMap<_, _> = jobs
        .iter()
        .map(|own| (own.job.id, own.job.claims))
        .collect();
    let is_lapsed = |own: &Arc<Claimed<E>>| own.job.claims < latest[&own.job.id];
    let (lapsed, latest): (Jobs<E>, _) = jobs.iter().cloned().partition(is_lapsed);
    lapsed.iter().for_each(|job| job.end(End::Lost));
    latest
}

/// Returns the jobs that may still run, with their payloads, and begins to complete the others.
async fn admit<E: Engine, T: DeserializeOwned>(
    jobs: Jobs<E>,
    may_have_filled: bool,
    completing: &mut FuturesUnordered<Completing>,
) -> (Jobs<E>, Vec<T>) {
    let ended = ended(&jobs, may_have_filled).await;
    let is_allowed = match jobs.first() {
        Some(first) => first.is_still_allowed().await && !first.shared.stop.is_cancelled(),
        None => false,
    };
    let mut admitted = (Vec::new(), Vec::new());
    for job in jobs {
        if job.is_lost() {
            job.end(End::Lost);
        } else if !is_allowed || job.has_expired() || ended.contains(&job.job.id) {
            completing.push(Box::pin(async move { job.release(0).await }));
        } else {
            match unwound(async { Ok(payload::decode::<T>(&job.job.payload)?) }).await {
                Ok(payload) => admitted.extend([(job, payload)]),
                Err(failure) => completing.push(Box::pin(async move {
                    job.complete(job.process(ready(Err(failure))).await).await
                })),
            }
        }
    }
    admitted
}

/// Returns the ids of the jobs that were cancelled or have expired while their batch waited, of which the rare heartbeats may
/// not have told.
async fn ended<E: Engine>(jobs: &[Arc<Claimed<E>>], may_have_filled: bool) -> Vec<i64> {
    match jobs.first() {
        Some(first) if may_have_filled || first.shared.claims.now() - first.claimed > FRESH => {
            let ids = jobs.iter().map(|job| job.job.id).collect();
            first.rules.ended(ids, &first.shared).await
        }
        _ => Vec::new(),
    }
}

/// Calls the handler once.
async fn call<E: Engine, S: Clone, T>(
    batch: Jobs<E>,
    state: &S,
    payloads: Vec<T>,
    handler: &BatchHandler<E, S, T>,
) -> Vec<(Arc<Claimed<E>>, AttemptResult, Next)> {
    let turn = match batch.first() {
        Some(first) if handler.is_in_tx() => first.turn_for_tx().await.map(Some),
        Some(_) => Some(None),
        None => None,
    };
    let Some(_turn) = turn else {
        // The reason may be the first job's own, and the others are then admitted again.
        batch
            .iter()
            .take(1)
            .for_each(|job| job.is_refused.store(true, Ordering::Release));
        return batch
            .into_iter()
            .map(|job| (job, NOT_RUN, Next::Again))
            .collect();
    };
    let (senders, attempts): (Vec<_>, Vec<_>) =
        batch.iter().map(|job| wait(Arc::clone(job))).unzip();
    let mut steps = vec![Next::End; batch.len()];
    let work = async {
        // The wrapper of an attempt may have ended it at once.
        let all = zip(zip(&batch, payloads), zip(senders, &mut steps))
            .filter(|(_, (sender, _))| !sender.is_closed());
        let ((jobs, payloads), waiting): ((Jobs<E>, Vec<T>), Vec<_>) = all
            .map(|((job, payload), rest)| ((Arc::clone(job), payload), rest))
            .unzip();
        let answers = unwound(answer(&jobs, state, payloads, handler)).await;
        let whole = if jobs.len() > 1 {
            Next::Alone
        } else {
            Next::End
        };
        let answers = answers.unwrap_or_else(|failure| vec![(Err(failure), whole); jobs.len()]);
        for ((sender, step), (result, next)) in zip(waiting, answers) {
            *step = next;
            // An attempt over its limit has ended.
            sender.send(result).ok();
        }
        pending().await
    };
    let results = tokio::select! {
        biased;
        results = join_all(attempts) => results,
        never = work => never,
    };
    zip(zip(batch, results), steps)
        .map(|((job, result), next)| (job, result, next))
        .collect()
}

/// Returns the result and the next step of each job, or the failure of the whole call.
async fn answer<E: Engine, S: Clone, T>(
    jobs: &[Arc<Claimed<E>>],
    state: &S,
    payloads: Vec<T>,
    handler: &BatchHandler<E, S, T>,
) -> Result<Vec<(AttemptResult, Next)>, Failure> {
    if jobs.is_empty() {
        return Ok(Vec::new());
    }
    let mut tx = None;
    if handler.is_in_tx() {
        match begin(jobs).await {
            Ok(Some(begun)) => tx = Some(begun),
            Ok(None) => return Ok(vec![(NOT_RUN, Next::Again); jobs.len()]),
            Err(failure) => return Ok(vec![(Err(failure), Next::End); jobs.len()]),
        }
    }
    let attempts = jobs.iter().map(|job| job.attempt(state.clone())).collect();
    let batch = AttemptBatch {
        state: state.clone(),
        attempts,
    };
    let mut results = match handler.call(tx.as_mut(), batch, payloads).await? {
        Outcomes::All(outcome) => repeat_n(Ok(outcome), jobs.len()).collect(),
        Outcomes::Each(results) => results,
    };
    results.resize(jobs.len(), Err("the handler returned no result".into()));
    let is_done = |result: &AttemptResult| *result == Ok(Outcome::Done);
    let is_rolled_back = match tx {
        None => false,
        Some(tx) if results.iter().all(is_done) => {
            let hold = commit(jobs, tx).await?;
            zip(&mut results, &hold)
                .filter(|(_, holds)| !**holds)
                .for_each(|(result, _)| *result = Err(CLAIM_LOST.into()));
            hold.contains(&false)
        }
        Some(tx) => {
            tx.rollback().await.ok();
            true
        }
    };
    let step = |result| match is_rolled_back && is_done(&result) {
        true => (NOT_RUN, Next::Again),
        false => (result, Next::End),
    };
    Ok(results.into_iter().map(step).collect())
}

/// Returns the sender of a job's result, and its attempt.
fn wait<E: Engine>(
    job: Arc<Claimed<E>>,
) -> (
    oneshot::Sender<AttemptResult>,
    BoxFuture<'static, AttemptResult>,
) {
    let (sender, result) = oneshot::channel();
    let result = async { result.await.unwrap_or_else(|error| Err(error.into())) };
    (sender, Box::pin(async move { job.process(result).await }))
}
