//! Requesting a workflow's cancellation.

use std::pin::pin;

use super::{Address, Workflow};
use crate::engine::workflow::lacks_runs;
use crate::engine::{
    CancelOutcome, CancelTarget, Engine, RunAddress, RunIds, Scope, StepKind, Topic, only,
};
use crate::error::Result;
use crate::faults::Write;
use crate::outlined::outlined;
use crate::saga::children::{DeadChildren, Reached, awaited_joins, forward_request};
use crate::saga::rules::Phase;
use crate::tx::{HasConnection, Tx};
use crate::{name, telemetry};

/// # Graceful cancellation
impl<E: Engine> Workflow<E> {
    /// Asks the workflow to clean up and stop. To delete it instead, use [`Queue::cancel`](crate::Queue::cancel).
    ///
    /// A workflow that owes [compensations](crate::worker::Attempt::add_compensation) is rolled back at
    /// its next claim, wait, compensation or point of no return, and the request ends its backoff. Once that
    /// point has begun, the answer is [`CancelOutcome::TooLate`]. To rule out that it begins during the call, use
    /// [`Workflow::is_past_point_of_no_return_tx`].
    ///
    /// In any other workflow, the current or next wait (a sleep, signal wait, join or call) fails with an
    /// error for which [`is_cancelled`](crate::worker::Failure::is_cancelled) is true. At most one wait
    /// fails per continuation, so a repeated request can't interrupt the clean-up. Steps are never
    /// interrupted, so a workflow with no wait left completes normally.
    ///
    /// Propagate the errors of clean-up steps, so that they are retried. If you ignore one, the worker only
    /// logs a warning.
    ///
    /// The children that the workflow is waiting for get the request at once, and its other children when
    /// the workflow sees it. If the workflow is dead, they all get it at once. Only a rollback waits for
    /// them to stop.
    ///
    /// A job that has no signals, and hasn't started any step or wait, is cancelled instead of being
    /// claimed again. If it is unclaimed and live, that happens immediately. On Postgres, a lock or an
    /// uncommitted signal can put it off until the queue's next claim, and a paused queue has none. A
    /// handle by key also drops the key's pending rerun.
    ///
    /// # Errors
    ///
    /// See [`Workflow`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the request may or may not be stored. With many children, the call can take seconds.
    pub async fn request_cancel(&self) -> Result<CancelOutcome> {
        let engine = self.queue.engine_if_open()?;
        let Some(RunIds { run_id, .. }) = self.locate(engine, Scope::AutoCommit).await? else {
            return Ok(CancelOutcome::NotFound);
        };
        // If the job is cancelled at once, no worker will report its signals.
        let signals = only(
            engine
                .count_signals(Scope::AutoCommit, &[run_id])
                .await?
                .into(),
        )?;
        // If the children got the request in a later commit, a failover could lose only the workflow's own. It would
        // then go on without them. The crash explorer loses no commits, and expects the same writes on every engine.
        let can_lose_commits =
            engine.checks_claim_stamps() && self.queue.store.fault_injector().is_none();
        let needs_tx = can_lose_commits
            && engine.has_runs()
            && !awaited_joins(engine, Scope::AutoCommit, run_id, true)
                .await?
                .is_empty();
        let call = pin!(async {
            if !needs_tx {
                // If the workflow has started children since we looked, it passes the request on itself.
                let forwards = !can_lose_commits;
                return Ok(self
                    .request_cancel_in(engine, Scope::AutoCommit, forwards)
                    .await?
                    .0);
            }
            let mut tx = self.queue.store.begin_store_tx().await?;
            let outcome = outlined(self.request_cancel_tx(&mut tx)).await?;
            tx.commit().await.map(|()| outcome)
        });
        let outcome = self
            .queue
            .store
            .with_fault_point(Write::Cancel, call)
            .await?;
        if outcome == CancelOutcome::Cancelled && signals > 0 {
            telemetry::unconsumed_signals(self.queue.name(), run_id, signals);
        }
        Ok(outcome)
    }

    /// Like [`Workflow::request_cancel`], but as part of a transaction.
    ///
    /// # Errors
    ///
    /// See [`Workflow`].
    pub async fn request_cancel_tx<C: HasConnection<E::Conn>>(
        &self,
        tx: &mut Tx<E, C>,
    ) -> Result<CancelOutcome> {
        tx.store.check_same_database("queue", self.queue.store())?;
        tx.wakes.add(Topic::queue(&self.queue.name));
        let requested =
            tx.run(async |engine, scope| self.request_cancel_in(engine, scope, true).await);
        let (outcome, reached) = requested.await?;
        for queue in &reached.queues {
            tx.wakes.add(Topic::queue(queue));
        }
        Ok(outcome)
    }

    /// Returns the unix second of a cancellation request that no wait has received yet.
    ///
    /// # Errors
    ///
    /// See [`Workflow`].
    pub async fn cancel_requested_at(&self) -> Result<Option<i64>> {
        let engine = self.queue.engine_if_open()?;
        let Some(RunIds { run_id, .. }) = self.locate(engine, Scope::AutoCommit).await? else {
            return Ok(None);
        };
        self.queue.store.cancel_requested_at(run_id).await
    }

    /// Returns `true` if the workflow ignores cancellation requests, because its [point of no
    /// return](crate::worker::Attempt::point_of_no_return) has begun. Returns `false` if it was rolled back
    /// or doesn't exist. That includes a workflow that has completed, for which a request returns `NotFound`.
    ///
    /// This locks the job and its children until the transaction ends, so that the point of no return can't begin
    /// between this call and your request. Commit promptly.
    ///
    /// # Errors
    ///
    /// See [`Workflow`].
    ///
    /// ```
    /// # use alkstore::{CancelOutcome, Engine, Result, Tx, Workflow};
    /// async fn cancel_if_in_time<E: Engine>(order: &Workflow<E>, tx: &mut Tx<E>) -> Result<bool> {
    ///     let is_too_late = order.is_past_point_of_no_return_tx(tx).await?;
    ///     Ok(!is_too_late && order.request_cancel_tx(tx).await? != CancelOutcome::NotFound)
    /// }
    /// ```
    pub async fn is_past_point_of_no_return_tx<C: HasConnection<E::Conn>>(
        &self,
        tx: &mut Tx<E, C>,
    ) -> Result<bool> {
        tx.store.check_same_database("queue", self.queue.store())?;
        if !self.queue.engine_if_open()?.has_runs() {
            return Err(lacks_runs());
        }
        tx.run(async |engine, mut scope| {
            let Some(RunIds { run_id, .. }) = self.locate(engine, scope.reborrow()).await? else {
                return Ok(false);
            };
            engine
                .lock_run(scope.reborrow(), &self.queue.name, run_id)
                .await?;
            self.is_past_pivot(engine, scope, run_id).await
        })
        .await
    }

    async fn is_past_pivot(
        &self,
        engine: &E,
        mut scope: Scope<'_, E::Conn>,
        run_id: i64,
    ) -> Result<bool> {
        let outline = engine.outline_run(scope.reborrow(), run_id).await?;
        if outline.iter().all(|step| step.kind != StepKind::Pivot) {
            return Ok(false);
        }
        let job = self.queue.workflow(run_id).get_in(engine, scope).await?;
        Ok(job.is_some_and(|job| job.phase() != Phase::RolledBack))
    }

    async fn request_cancel_in(
        &self,
        engine: &E,
        mut scope: Scope<'_, E::Conn>,
        forwards: bool,
    ) -> Result<(CancelOutcome, Reached)> {
        let queue = &*self.queue.name;
        if let Address::Key(key) = &self.address {
            name::check_local(key)?;
            // Do this first, because the rerun takes over the key as soon as the job ends.
            engine.drop_rerun(scope.reborrow(), queue, key).await?;
        }
        let mut tried = None;
        while let Some(id) = self.next_target(engine, scope.reborrow(), tried).await? {
            let found = engine.locate_run(scope.reborrow(), queue, RunAddress::Id(id));
            let run_id = found.await?.map_or(id, |ids| ids.run_id);
            // Look first, because the pivot is often the last step, so the workflow may be gone after the request.
            let is_too_late =
                outlined(self.is_past_pivot(engine, scope.reborrow(), run_id)).await?;
            match engine
                .request_cancel(scope.reborrow(), CancelTarget::Run { queue, id })
                .await?
            {
                CancelOutcome::NotFound => tried = Some(id),
                _ if is_too_late => return Ok((CancelOutcome::TooLate, Reached::default())),
                outcome @ (CancelOutcome::Requested | CancelOutcome::Dead) if forwards => {
                    let is_dead = outcome == CancelOutcome::Dead;
                    let reached = outlined(forward_to_children(engine, scope, run_id, is_dead));
                    return Ok((outcome, reached.await?));
                }
                outcome => return Ok((outcome, Reached::default())),
            }
        }
        Ok((CancelOutcome::NotFound, Reached::default()))
    }
}

/// Passes a request on without waiting for the workflow, which may be paused, dead or behind a backlog.
async fn forward_to_children<E: Engine>(
    engine: &E,
    mut scope: Scope<'_, E::Conn>,
    run_id: i64,
    is_dead: bool,
) -> Result<Reached> {
    let joins = awaited_joins(engine, scope.reborrow(), run_id, is_dead).await?;
    forward_request(engine, scope, &joins, DeadChildren::LeaveUnlocked).await
}
