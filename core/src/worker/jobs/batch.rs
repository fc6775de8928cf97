//! Handlers that get several jobs at once.

use std::future::{pending, ready};
use std::sync::Arc;

use futures::future::{BoxFuture, join_all};
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;

use super::attempt::{Claimed, unwound};
use super::slots::Completing;
use crate::engine::Engine;
use crate::payload;
use crate::worker::handler::{Attempt, AttemptResult, Failure, Outcome};

/// Runs the jobs of a slot together. Each is an attempt of its own, which waits for its result. Returns the
/// completion of the jobs by the results.
pub(crate) async fn run_batch<E, S, T, F, Fut, O>(
    jobs: &[Arc<Claimed<E>>],
    state: &S,
    handler: &F,
) -> Option<Completing>
where
    E: Engine,
    S: Clone,
    T: DeserializeOwned,
    F: Fn(Vec<(Attempt<S>, T)>) -> Fut,
    Fut: Future<Output = Vec<Result<O, Failure>>>,
    O: Into<Outcome>,
{
    let (mut batch, mut senders, mut attempts) = (Vec::new(), Vec::new(), Vec::new());
    for job in jobs {
        let attempt = async {
            let attempt = job.attempt(state.clone());
            let payload = payload::decode(&attempt.payload)?;
            Ok((attempt, payload))
        };
        match unwound(attempt).await {
            Ok(attempt) => {
                let (sender, receiver) = oneshot::channel();
                batch.push(attempt);
                senders.push(sender);
                attempts.push(wait(Arc::clone(job), receiver));
            }
            Err(failure) => attempts.push(fail(Arc::clone(job), failure)),
        }
    }
    let work = async {
        if !batch.is_empty() {
            let results = unwound(async {
                let results = handler(batch).await.into_iter();
                Ok(results.map(|result| result.map(Into::into)).collect())
            });
            deliver(results.await, senders);
        }
        pending().await
    };
    let completing = tokio::select! {
        biased;
        completing = join_all(attempts) => completing,
        completing = work => completing,
    };
    let completing: Vec<_> = completing.into_iter().flatten().collect();
    match completing.is_empty() {
        true => None,
        false => Some(Box::pin(async { drop(join_all(completing).await) })),
    }
}

/// Delivers the results of a handler to the attempts.
fn deliver(
    results: Result<Vec<AttemptResult>, Failure>,
    senders: Vec<oneshot::Sender<AttemptResult>>,
) {
    let (results, missing) = match results {
        Ok(results) => (results, Failure::from("the handler returned no result")),
        Err(failure) => (Vec::new(), failure),
    };
    let mut results = results.into_iter();
    for sender in senders {
        let result = results.next().unwrap_or_else(|| Err(missing.clone()));
        // An attempt over its limit has ended.
        sender.send(result).ok();
    }
}

type RunningAttempt = BoxFuture<'static, Option<Completing>>;

fn wait<E: Engine>(
    job: Arc<Claimed<E>>,
    result: oneshot::Receiver<AttemptResult>,
) -> RunningAttempt {
    Box::pin(async move {
        let result = job.process(async { result.await.unwrap_or_else(|error| Err(error.into())) });
        let result = result.await;
        job.complete_later(result)
    })
}

/// Completes a job that is not part of the batch. Its retry does not wait for the others.
fn fail<E: Engine>(job: Arc<Claimed<E>>, failure: Failure) -> RunningAttempt {
    Box::pin(async move {
        let result = job.process(ready(Err(failure))).await;
        job.complete(result).await;
        None
    })
}
