//! Ending claimed jobs whose handler must not run.
//!
//! A request can't cancel a job that is running or dead at the time, so it is stored. Only a workflow's
//! waits would see it, and a plain job has none. So we look for a request when such a job is claimed
//! again, and when a saga is.

use super::children::hears_requests;
use super::rollback::Cause;
use super::rules::{OnClaim, Phase};
use crate::engine::{
    CancelTarget, ClaimProof, Engine, Job, Outcome, RunEnd, RunFilter, RunPage, Scope, Settlement,
    Topic, only,
};
use crate::error::{Error, Result};
use crate::outlined::outlined;
use crate::store::Store;

impl Job {
    /// Returns whether [`Store::screen`] must see this claimed job before its handler does.
    #[inline]
    pub(crate) fn needs_screening(&self) -> bool {
        self.run_id.is_some() && (self.is_unstarted || self.saga_state().is_some())
    }

    /// What to do with this claim if the engine refuses to cancel the job, because a signal has just arrived. The
    /// sender may not have committed yet. The delay doubles up to 4 s, so that the job doesn't crowd out others.
    pub(crate) fn await_signal(&self) -> Outcome<'static> {
        let releases = (self.claims - self.attempts).clamp(0, 2);
        Outcome::Release {
            delay: 1 << releases,
        }
    }
}

impl<E: Engine> Store<E> {
    /// Decides what to do with a job that has just been claimed.
    pub(crate) async fn screen(&self, job: &Job) -> Result<OnClaim> {
        let engine = self.engine_if_open()?;
        let (run_id, phase) = (job.run_or_own_id(), job.phase());
        if phase != Phase::Plain {
            let has_request = phase.hears_requests() && self.has_pending_request(run_id).await?;
            return Ok(phase.on_claim(has_request));
        }
        if self.cancel_requested_at(run_id).await?.is_none() {
            return Ok(OnClaim::Run);
        }
        // A signal may stand for a payment, which the handler's clean-up must see.
        let signals = only(
            engine
                .count_signals(Scope::AutoCommit, &[run_id])
                .await?
                .into(),
        )?;
        Ok(if signals == 0 {
            OnClaim::Cancel
        } else {
            OnClaim::Run
        })
    }

    /// Returns whether a job has a request that can still cancel it.
    pub(crate) async fn has_pending_request(&self, run_id: i64) -> Result<bool> {
        if self.cancel_requested_at(run_id).await?.is_none() {
            return Ok(false);
        }
        let outline = self
            .engine_if_open()?
            .outline_run(Scope::AutoCommit, run_id);
        Ok(hears_requests(&outline.await?))
    }

    /// Screens a job that was claimed without a worker. Returns whether the caller may have it.
    pub(crate) async fn admit(&self, job: &Job) -> Result<bool> {
        let claim = ClaimProof::of(job).claim_id(&job.queue, job.id);
        match self.screen(job).await? {
            OnClaim::Run => return Ok(true),
            OnClaim::RollBack => self.roll_back_claim(claim, &Cause::Cancelled).await?,
            OnClaim::Cancel => {
                let engine = self.engine_if_open()?;
                let release = [Settlement::of(&job.queue, job, job.await_signal())];
                engine.end_run(&claim, RunEnd::Cancelled).await?
                    || only(self.settle_claims(&release).await?)?
            }
        };
        Ok(false)
    }

    /// Repeats a request that came during an attempt which has just failed or snoozed. Otherwise a
    /// saga's rollback would wait for the delay to end, and a plain job would keep its unique key
    /// and its place in its group until then.
    pub(crate) async fn cancel_if_requested(&self, queue: &str, job: &Job) {
        let id = job.run_or_own_id();
        let cancel = async {
            let engine = self.engine_if_open()?;
            if !engine.has_runs() || !self.has_pending_request(id).await? {
                return Ok::<_, Error>(());
            }
            // A new job can replace this one under the same id, which deletes the request. So look again
            // under the lock. If someone else holds that, the next claim cancels the job.
            let mut tx = self.begin_store_tx().await?;
            tx.wakes.add(Topic::queue(queue));
            tx.run(async |engine, mut scope| {
                let requested = RunFilter::Requested { run_id: id };
                if !engine
                    .find_runs(scope.reborrow(), requested)
                    .await?
                    .is_empty()
                {
                    let target = CancelTarget::Run { queue, id };
                    engine.request_cancel(scope, target).await?;
                }
                Ok(())
            })
            .await?;
            tx.commit().await
        };
        // After an error, the next claim cancels it.
        outlined(cancel).await.ok();
    }

    /// Returns the unix second of a workflow's stored request.
    pub(crate) async fn cancel_requested_at(&self, run_id: i64) -> Result<Option<i64>> {
        // Requests are stored as signals with negative numbers, so they sort first.
        let first = RunPage {
            after: (run_id, i64::MIN),
            last_run_id: run_id,
            limit: 1,
        };
        let first = self.engine_if_open()?.list_signals(first).await?.pop();
        Ok(first
            .filter(|signal| signal.number < 0)
            .map(|request| request.sent_at))
    }
}
