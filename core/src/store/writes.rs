//! Writes made outside a transaction.
//!
//! Concurrent calls can share a commit. Most methods give [`batched`] both a description of the
//! write, for joining a batch, and a future that performs it alone.
//!
//! Enqueues, publishes, claims, completions (ack, retry, fail) and step saves are batched. The
//! exceptions are very large calls, unique jobs, fan-ins, acks with an output, and workflow waits.

use std::pin::pin;

use tracing::Instrument as _;

use crate::batch::{batched, write_alone};
use crate::engine::{
    BoundedClaim, Engine, Enqueue, HandedOver, Job, NewEvent, NewStep, Results, SavedStep, Scope,
    Settlement, StepKind, Write, Written,
};
use crate::error::Result;
use crate::faults;
use crate::outlined::outlined;
use crate::store::Store;
use crate::telemetry;

impl<E: Engine> Store<E> {
    /// Inserts jobs and commits.
    pub(crate) async fn enqueue_jobs(&self, jobs: &[Enqueue<'_>]) -> Result<Results<i64>> {
        let engine = self.engine_if_open()?;
        let alone = pin!(engine.enqueue_jobs(Scope::AutoCommit, jobs));
        let ids = |written| collect_results(written, id_or_offset);
        let span = telemetry::send(
            "enqueue",
            jobs.first().map_or("", |job| job.queue),
            jobs.len(),
        );
        let call = batched(self.lanes(), engine, jobs, Write::Insert, alone, ids);
        self.with_fault_point(faults::Write::Enqueue, pin!(call.instrument(span)))
            .await
    }

    /// Appends events and commits.
    pub(crate) async fn append_events(&self, events: &[NewEvent<'_>]) -> Result<Results<i64>> {
        let engine = self.engine_if_open()?;
        let alone = pin!(engine.append_events(Scope::AutoCommit, events));
        let offsets = |written| collect_results(written, id_or_offset);
        let stream = events.first().map_or("", |event| event.stream);
        let span = telemetry::send("publish", stream, events.len());
        let call = batched(self.lanes(), engine, events, Write::Append, alone, offsets);
        self.with_fault_point(faults::Write::Publish, pin!(call.instrument(span)))
            .await
    }

    /// Records the outcomes of claims and commits. Batches can't carry outputs, so a call with any
    /// output runs alone.
    pub(crate) async fn settle_claims(
        &self,
        settlements: &[Settlement<'_>],
    ) -> Result<Results<bool>> {
        let engine = self.engine_if_open()?;
        let alone = pin!(engine.settle_claims(Scope::AutoCommit, settlements));
        let applied = |written| collect_results(written, was_applied);
        let span = telemetry::settle(
            settlements
                .first()
                .map_or("", |settlement| settlement.claim.queue),
            settlements.len(),
        );
        let call = async {
            if settlements
                .iter()
                .any(|settlement| settlement.output.is_some())
            {
                alone.await
            } else {
                batched(
                    self.lanes(),
                    engine,
                    settlements,
                    Write::Complete,
                    alone,
                    applied,
                )
                .await
            }
        };
        self.with_fault_point(faults::Write::Settle, pin!(call.instrument(span)))
            .await
    }

    /// Settles claims without waiting for locks, returning `None` for each job that is locked.
    ///
    /// This is for callers that do their own batching. It bypasses the shared batches, so it
    /// doesn't wait behind a claim on the same queue.
    pub(crate) async fn try_settle_claims(
        &self,
        settlements: &[Settlement<'_>],
    ) -> Result<Results<Option<bool>>> {
        let span = telemetry::settle(
            settlements
                .first()
                .map_or("", |settlement| settlement.claim.queue),
            settlements.len(),
        );
        let call = pin!(
            self.engine_if_open()?
                .try_settle_claims(settlements)
                .instrument(span)
        );
        self.with_fault_point(faults::Write::Settle, call).await
    }

    /// Saves a workflow step and commits.
    ///
    /// Waits, and steps that update the job's row, are never batched. If a batch skips the step, it
    /// is retried alone.
    pub(crate) async fn save_step(&self, step: NewStep<'_>) -> Result<SavedStep> {
        let engine = self.engine_if_open()?;
        let alone = || engine.save_step(Scope::AutoCommit, &step);
        let call = async {
            if step.kind == StepKind::Step && !step.changes_job && engine.step_lane().is_some() {
                let first = pin!(async { alone().await.map(Some) });
                let stored = |written| {
                    let stored: Results<_> = collect_results(written, was_applied);
                    (stored[..] == [true]).then_some(SavedStep::Ended(None))
                };
                let steps = &[step];
                let saved = batched(self.lanes(), engine, steps, Write::Save, first, stored);
                if let Some(saved) = saved.await? {
                    return Ok(saved);
                }
            }
            alone().await
        };
        self.with_fault_point(faults::Write::SaveStep, pin!(call))
            .await
    }

    /// Claims jobs and commits.
    pub(crate) async fn claim_jobs(&self, claim: BoundedClaim<'_>) -> Result<Vec<Job>> {
        let engine = self.engine_if_open()?;
        let claims = &[claim];
        let jobs = |written: Results<_>| written.into_iter().flat_map(claimed).collect();
        let alone = pin!(async {
            if engine.shares_flushes() {
                let writes = &[Write::Claim(claim)];
                let written = outlined(write_alone(self.lanes(), engine, writes)).await;
                return written.map(jobs);
            }
            Ok(engine
                .claim_bounded(claims)
                .await?
                .pop()
                .unwrap_or_default())
        });
        let span = telemetry::receive(claim.request.queue);
        let mut jobs: Vec<Job> = batched(self.lanes(), engine, claims, Write::Claim, alone, jobs)
            .instrument(span)
            .await?;
        (jobs.iter_mut()).for_each(|job| job.keep_stamp_if_checked(engine));
        Ok(jobs)
    }

    /// Acks jobs and claims more in one commit, on an engine that has a statement for that.
    pub(crate) async fn ack_and_claim(
        &self,
        acks: &[Settlement<'_>],
        claim: BoundedClaim<'_>,
    ) -> Result<Option<HandedOver>> {
        let span = telemetry::receive(claim.request.queue);
        let call = self.engine_if_open()?.ack_and_claim(acks, claim);
        outlined(call.instrument(span)).await
    }

    /// Settles claims and then claims more jobs, in one commit. The engine's batches must finish
    /// within a single poll and allow both kinds of write.
    pub(crate) async fn complete_and_claim(
        &self,
        settlements: &[Settlement<'_>],
        claim: BoundedClaim<'_>,
    ) -> Result<(Results<bool>, Vec<Job>)> {
        let engine = self.engine_if_open()?;
        let settlements = settlements.iter().copied().map(Write::Complete);
        let writes: Vec<_> = settlements.chain([Write::Claim(claim)]).collect();
        let results = |mut written: Results<Written>| {
            let jobs = written.pop().map(claimed).unwrap_or_default();
            (collect_results(written, was_applied), jobs)
        };
        let alone = pin!(async {
            let written = write_alone(self.lanes(), engine, &writes).await;
            written.map(results)
        });
        let span = telemetry::receive(claim.request.queue);
        batched(self.lanes(), engine, &writes, |write| write, alone, results)
            .instrument(span)
            .await
    }
}

/// Converts the results of a call whose writes are of one kind.
fn collect_results<T, C: FromIterator<T>>(
    written: Results<Written>,
    convert: impl Fn(Written) -> Option<T>,
) -> C {
    written.into_iter().filter_map(convert).collect()
}

fn id_or_offset(written: Written) -> Option<i64> {
    match written {
        Written::Inserted(id_or_offset) | Written::Appended(id_or_offset) => Some(id_or_offset),
        _ => None,
    }
}

fn was_applied(written: Written) -> Option<bool> {
    match written {
        Written::Completed(applied) => Some(applied),
        _ => None,
    }
}

fn claimed(written: Written) -> Vec<Job> {
    match written {
        Written::Claimed(jobs) => jobs,
        _ => Vec::new(),
    }
}
