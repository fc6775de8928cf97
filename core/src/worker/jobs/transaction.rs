//! The transaction of a handler, which commits together with the acks of its jobs.

use std::slice::from_ref;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::sync::OwnedSemaphorePermit;

use super::attempt::{CLAIM_LOST, Claimed};
use super::slots::Completing;
use crate::engine::{Engine, Outcome as Ending, Results, Settlement, locked};
use crate::payload;
use crate::tx::{OwnClaim, Tx};
use crate::worker::Failure;
use crate::worker::handler::{Attempt, AttemptResult, Handler, Outcome};

/// The result for a job whose handler has not run, as the wrapper of attempts sees it.
pub(super) const NOT_RUN: AttemptResult = Ok(Outcome::Snooze(Duration::ZERO));

impl<E: Engine> Claimed<E> {
    /// Runs a handler in a transaction. Returns the completion of the job, unless that has committed it.
    pub(crate) async fn run_tx<S: Send + 'static, T: DeserializeOwned + Send + 'static>(
        self: Arc<Self>,
        state: S,
        handler: Arc<Handler<E, Attempt<S>, T, Outcome>>,
    ) -> Option<Completing> {
        let Some(turn) = self.turn_for_tx().await else {
            self.release(0).await;
            return None;
        };
        let claimed = Arc::clone(&self);
        let work = async move {
            let payload = payload::decode(&claimed.job.payload)?;
            let Some(mut tx) = begin(from_ref(&claimed)).await? else {
                return NOT_RUN;
            };
            let outcome = handler
                .call(Some(&mut tx), claimed.attempt(state), payload)
                .await?;
            if outcome != Outcome::Done {
                tx.rollback().await.ok();
                return Ok(outcome);
            }
            // The claim of the next job overlaps with the commit.
            claimed.free_slot();
            match commit(from_ref(&claimed), tx).await?[..] {
                [true] => Ok(outcome),
                _ => Err(CLAIM_LOST.into()),
            }
        };
        let result = self.process(work).await;
        drop(turn);
        self.complete_later(result)
    }

    /// Waits for the turn of a transaction. Returns `None` if the job must not start any more.
    pub(super) async fn turn_for_tx(&self) -> Option<OwnedSemaphorePermit> {
        let taken = locked(&self.transaction).take();
        let turn = tokio::select! {
            biased;
            Some(turn) = async { taken } => Some(turn),
            turn = self.shared.store.turns().transaction() => turn,
            () = self.shared.stop.cancelled() => None,
            () = self.cancel.cancelled() => None,
        }?;
        self.is_still_allowed().await.then_some(turn)
    }
}

/// Begins the transaction of jobs. Returns `None`, and marks those that must not start, if the wait for a connection has
/// outlasted an expiry or met a pause or a limit.
pub(super) async fn begin<E: Engine>(jobs: &[Arc<Claimed<E>>]) -> Result<Option<Tx<E>>, Failure> {
    let Some(first) = jobs.first() else {
        return Ok(None);
    };
    let interrupted = |error| Failure::interrupted(&error);
    let mut tx = first.shared.store.begin_tx().await.map_err(interrupted)?;
    let is_allowed = first
        .rules
        .allows_in(&mut tx, &first.job, first.claimed, &first.shared)
        .await
        .map_err(interrupted)?;
    let refused = jobs.iter().filter(|job| !is_allowed || job.has_expired());
    if refused
        .map(|job| job.is_refused.store(true, Ordering::Release))
        .count()
        > 0
    {
        tx.rollback().await.ok();
        return Ok(None);
    }
    tx.own = jobs.iter().map(|own| OwnClaim::of(&own.job)).collect();
    Ok(Some(tx))
}

/// Acks jobs and commits, if all their claims hold. Returns for each whether it does.
pub(crate) async fn commit<E: Engine>(
    jobs: &[Arc<Claimed<E>>],
    tx: Tx<E>,
) -> Result<Results<bool>, Failure> {
    let acks = Results::from_iter(jobs.iter().map(|job| Settlement {
        gives_way: true,
        ..job.settlement(Ending::Done)
    }));
    match tx.ack_and_commit(&acks).await {
        Ok(hold) if hold.contains(&false) => Ok(hold),
        Ok(hold) => {
            jobs.iter()
                .for_each(|job| job.committed.store(true, Ordering::Release));
            Ok(hold)
        }
        Err(error) if error.is_locked() => Err(Failure::interrupted(&error)),
        // The handler has run, so any other failure counts: the handler may be its cause.
        Err(error) => Err(error.into()),
    }
}
