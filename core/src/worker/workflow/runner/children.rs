//! Waiting for child jobs, and passing a cancellation on to them.

use std::slice::from_ref;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::WorkflowRunner;
use crate::engine::{
    EndedMember, Engine, FanIn, MemberEnd, NewStep, SavedStep, Scope, StepKind, Topic,
};
use crate::error::{Error, Result};
use crate::headers::{CALLED, SAGA_CHILD};
use crate::outlined::outlined;
use crate::queue::builder::JobBuilder;
use crate::queue::request::Sent;
use crate::queue::workflow::history::VALUE_LIMIT;
use crate::saga::children::{DeadChildren, forward_request};
use crate::saga::rollback::Cause;
use crate::saga::rules::{Ending, OnEnding};
use crate::worker::Failure;
use crate::worker::workflow::encode;
use crate::worker::workflow::replay::{Halt, StepError, StepGuard, failure};
use crate::worker::workflow::retry::shortened;

/// Once a child has ended or been deleted, its parent's rollback can't find its children. They could then
/// take effect after the parent's compensations.
const UNCOVERED_CHILDREN: &str = "this workflow is a saga's child, so it can only start children between its own \
    `add_compensation` and `point_of_no_return`; move the call there, or let the parent start them";

/// Why [`Attempt::call`](crate::worker::Attempt::call) got no output from its child job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum CallError {
    /// The child died with this error.
    #[error("the child job died: {0}")]
    Dead(String),
    /// The child expired.
    #[error("the child job expired")]
    Expired,
    /// The child was cancelled. This doesn't cancel the parent.
    #[error("the child job was cancelled")]
    Cancelled,
    /// The timeout passed first. The child keeps running.
    #[error("the child job did not finish in time")]
    TimedOut {
        /// Pass this to [`Store::cancel_members`](crate::Store::cancel_members) to delete the child.
        fan_in: i64,
    },
}

/// What a join stores as its value.
#[derive(Clone, Copy)]
pub(crate) enum JoinValue {
    /// The [`FanIn`].
    Counts,
    /// A `Result` with the only child's output or a [`CallError`].
    Output,
}

/// The state of a join's children, once they have finished or the join has timed out.
enum JoinResult {
    Counts(Option<FanIn>),
    EndedChild(EndedMember),
    LiveChild { fan_in: i64 },
}

impl JoinValue {
    async fn read<E: Engine>(
        self,
        engine: &E,
        scope: Scope<'_, E::Conn>,
        fan_in: i64,
    ) -> Result<JoinResult> {
        Ok(match self {
            Self::Counts => JoinResult::Counts(engine.find_fan_in(scope, fan_in).await?),
            Self::Output => match engine.list_ended_members(scope, fan_in, 0, 1).await?.pop() {
                Some(child) => JoinResult::EndedChild(child),
                None => JoinResult::LiveChild { fan_in },
            },
        })
    }
}

impl<E: Engine> WorkflowRunner<E> {
    /// Enqueues a join's children, unless an earlier attempt did. Returns the encoded value if the
    /// join has finished or timed out, and otherwise halts.
    pub(crate) async fn join<T: Serialize + Sync, R: Sent>(
        &self,
        mut step: StepGuard<'_>,
        mut children: JobBuilder<'_, E, T, R>,
        timeout: Duration,
        value: JoinValue,
    ) -> Result<Vec<u8>, StepError> {
        if step.fan_in.is_some() {
            let saved = self
                .save_without_tx(&self.new_step(&mut step, None, Some(timeout)))
                .await?;
            return self.finish_join(step, saved, timeout, value).await;
        }

        children.options.headers.inherit(&self.claimed.job.headers);
        let queue = children.queue.shared_name().to_string();
        children = children.header(CALLED, &queue);
        if self.replay.phase().owes() {
            children = children.header(SAGA_CHILD, queue);
        } else if self.is_sagas_child() && !self.replay.is_cleaning_up() {
            return Err(failure(step.name, &UNCOVERED_CHILDREN).into());
        }

        let (mut tx, permit) = self.begin_step(step.name).await?;
        let parent = (self.claimed.claim_id().queue, &*self.claimed.job);
        let fan_in = match children.send_children(&mut tx, parent).await {
            Ok(id) => id,
            Err(error @ Error::Database(_)) => return Err(self.fail(step.name, &error)),
            Err(error) => {
                tx.rollback().await.ok();
                return Err(failure(step.name, &error).into());
            }
        };
        step.fan_in = Some(fan_in);
        let saved = self
            .save_and_commit(tx, &self.new_step(&mut step, None, Some(timeout)))
            .await?;
        drop(permit);
        if saved == SavedStep::CancelRequested {
            // The children were rolled back.
            step.fan_in = None;
        } else {
            self.replay.add_fan_in(fan_in);
        }
        self.finish_join(step, saved, timeout, value).await
    }

    async fn finish_join(
        &self,
        mut step: StepGuard<'_>,
        mut saved: SavedStep,
        timeout: Duration,
        wanted: JoinValue,
    ) -> Result<Vec<u8>, StepError> {
        if let (SavedStep::Joined, Some(fan_in)) = (&saved, step.fan_in) {
            let open = self.new_step(&mut step, None, Some(timeout));
            let read = || async {
                let engine = self.store().engine_if_open()?;
                wanted.read(engine, Scope::AutoCommit, fan_in).await
            };
            let value = self.encode_join(open.name, self.with_retries(read).await?)?;
            let finished = self.new_step(&mut step, Some(&value), Some(timeout));
            saved = with_value(self.save_without_tx(&finished).await?, value);
            if saved == SavedStep::Joined {
                let requested = self.tracker.shared.now();
                let save = || outlined(self.finish_join_in_tx(open, fan_in, wanted));
                saved = self.record_save(open.kind, self.with_retries(save).await??, requested);
            }
        }
        let value = self.apply_or_cancel(step, None, saved).await?;
        Ok(value.unwrap_or_default())
    }

    /// Used if the server has changed since the claim. A failover may have lost the result that we read from the old
    /// server, and only a transaction is sure to read and write on the same one. This is idempotent.
    async fn finish_join_in_tx(
        &self,
        open: NewStep<'_>,
        fan_in: i64,
        wanted: JoinValue,
    ) -> Result<Result<SavedStep, StepError>> {
        let mut tx = self.tracker.begin_tx(from_ref(&self.claimed)).await?;
        let mut saved = tx.save_step(&open).await?;
        if saved == SavedStep::Joined {
            let read = tx.run(async |engine, scope| wanted.read(engine, scope, fan_in).await);
            let value = match self.encode_join(open.name, read.await?) {
                Ok(value) => value,
                Err(error) => return Ok(Err(error)),
            };
            let finished = NewStep {
                value: Some(&value),
                ..open
            };
            saved = with_value(tx.save_step(&finished).await?, value);
        }
        tx.commit().await?;
        Ok(Ok(saved))
    }

    fn encode_join(&self, name: &str, result: JoinResult) -> Result<Vec<u8>, StepError> {
        let error = match result {
            JoinResult::Counts(Some(counts)) => return Ok(encode(name, &counts)?),
            JoinResult::Counts(None) => {
                return Err(self.end_with(failure(name, &"its fan-in is gone")));
            }
            JoinResult::LiveChild { fan_in } => CallError::TimedOut { fan_in },
            JoinResult::EndedChild(child) => match child.end {
                MemberEnd::Done => return Ok(encode_output(name, child.output.as_deref())?),
                MemberEnd::Dead => CallError::Dead(shortened(&child.error.unwrap_or_default())),
                MemberEnd::Expired => CallError::Expired,
                MemberEnd::Cancelled => CallError::Cancelled,
            },
        };
        Ok(encode(name, &Err::<(), _>(error))?)
    }

    pub(super) fn is_sagas_child(&self) -> bool {
        self.claimed
            .job
            .is_sagas_child(self.claimed.claim_id().queue)
    }

    /// Returns whether this is a saga's child that was dead when it got a request. The parent's
    /// compensations don't wait for such a child, so they would never undo its further steps.
    pub(super) async fn is_requeued_after_request(&self) -> Result<bool, StepError> {
        let job = &self.claimed.job;
        let run_id = job.run_or_own_id();
        if run_id == job.id || !self.is_sagas_child() || !self.replay.hears_requests() {
            return Ok(false);
        }
        let request = self.with_retries(|| self.store().cancel_requested_at(run_id));
        Ok((outlined(request).await?).is_some_and(|at| at <= job.created_at))
    }

    /// Cancels a step like a wait. A branch can't store that, so its workflow ends without a clean-up.
    pub(super) async fn cancel_step(&self, step: StepGuard<'_>) -> Result<Failure, StepError> {
        match step.branch {
            None => self.cancel_wait(step).await,
            Some(_) => Err(self.end_with(self.replay.record_cancellation(step.name))),
        }
    }

    /// Returns a fan-in that still has live children. A finished child never becomes a member again, so
    /// the answer can be stale, but `None` is final on this server.
    pub(super) async fn live_fan_in(&self) -> Result<Option<i64>, StepError> {
        for id in self.replay.fan_ins() {
            let fan_in = self.with_retries(|| self.store().fan_in(id)).await?;
            if fan_in.is_some_and(|fan_in| !fan_in.is_over()) {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }

    /// Acts on a request that has ended a wait. A workflow that owes is rolled back. Any other stores the
    /// wait as cancelled and forwards the request to all children, in one commit. Returns the error for
    /// the handler.
    ///
    /// Only the claim's holder can add children, so none can be missed. The request's sender has
    /// forwarded it too, but may have raced with a join.
    pub(super) async fn cancel_wait(&self, mut step: StepGuard<'_>) -> Result<Failure, StepError> {
        if self.replay.phase().on_ending(Ending::Cancellation) == OnEnding::RollBack {
            return Err(self.replay.halt(Halt::RollBack(Cause::Cancelled)));
        }
        let name = step.name;
        let joins = self.replay.fan_ins();
        let (mut tx, _permit) = self.begin_step(name).await?;
        let reached = tx.run(async |engine, scope| {
            forward_request(engine, scope, &joins, DeadChildren::Lock).await
        });
        for queue in reached
            .await
            .map_err(|error| self.fail(name, &error))?
            .queues
        {
            tx.wakes.add(Topic::queue(&queue));
        }
        let original_kind = encode(name, &step.kind)?;
        let mut cancelled = self.new_step(&mut step, Some(&original_kind), Some(Duration::ZERO));
        cancelled.kind = StepKind::Cancelled;
        let saved = self.save_and_commit(tx, &cancelled).await?;
        self.apply_saved(step, Some(&original_kind), saved)?;
        Ok(self.replay.record_cancellation(name))
    }
}

/// Engines don't return the value with which they have just completed a step.
fn with_value(saved: SavedStep, value: Vec<u8>) -> SavedStep {
    match saved {
        SavedStep::Ended(stored) => SavedStep::Ended(stored.or(Some(value))),
        other => other,
    }
}

/// Wraps the child's JSON without parsing it, which could round its numbers.
fn encode_output(name: &str, output: Option<&[u8]>) -> Result<Vec<u8>, Failure> {
    let value = [br#"{"Ok":"#, output.unwrap_or(b"null"), b"}"].concat();
    if value.len() >= VALUE_LIMIT {
        let reason =
            "the child's output must be under 1 MiB; use `join` and `ended_members` instead";
        return Err(Failure::permanent(failure(name, &reason)));
    }
    Ok(value)
}
