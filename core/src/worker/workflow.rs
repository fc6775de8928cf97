//! Durable workflows: steps, sleeps, signals and joins.
//!
//! A workflow must survive crashes and wait for days without occupying a slot. It is an ordinary
//! job whose handler is replayed from the top on every claim. The handler calls the methods in [`api`].
//! The first step loads the stored steps into [`replay`]. Completed steps return their stored values,
//! while new steps execute and are saved by the [`runner`].
//!
//! When the workflow has to wait, or a save fails, the step *halts* the attempt: its future stays
//! pending and the worker drops the handler. Returning an error would let the handler swallow a
//! suspension, or mistake an outage for a business failure. See `docs/decisions/workflows.md`.
//!
//! # Invariants
//!
//! - A step is saved only while the claim is valid.
//! - A step can't be skipped unless its failure is stored, and only `all` runs steps concurrently. See [`rules`].
//! - Once the attempt has halted, no step starts and the handler's result is ignored.

pub(super) mod api;
pub(crate) mod continuation;
mod replay;
mod retry;
mod rules;
mod runner;

use std::any::{Any, type_name};
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::{Arc, Weak};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Failure;
use crate::engine::Engine;
use crate::payload::{self, OTHER_TYPE};
use crate::queue::workflow::history::VALUE_LIMIT;
pub(crate) use replay::{Lookup, StepError, failure, in_step};
pub use retry::StepRetry;
pub(crate) use rules::Call;
pub(crate) use runner::Runner;
pub(crate) use runner::WorkflowRunner;
pub(crate) use runner::all::Branch;
pub use runner::children::CallError;
pub(crate) use runner::children::JoinValue;

const ENDED: &str = "the attempt has ended";

/// An attempt's link to its workflow. It is weak, because a handler can keep an `Attempt` forever.
#[derive(Debug, Clone, Default)]
pub(crate) struct Steps(Option<Weak<dyn Runner>>);

// Keeps `Attempt` unwind safe. A panic ends the attempt and discards its workflow state.
impl UnwindSafe for Steps {}
impl RefUnwindSafe for Steps {}

impl Steps {
    /// Returns the job's current attempt number, while the attempt is running.
    pub(crate) fn attempts(&self) -> Option<i64> {
        Some(self.0.as_ref()?.upgrade()?.attempts())
    }

    pub(crate) fn note_output(&self) {
        if let Some(runner) = self.0.as_ref().and_then(Weak::upgrade) {
            runner.replay().note_output();
        }
    }

    pub(crate) fn runner(&self, name: &str) -> Result<Arc<dyn Runner>, Failure> {
        let reason = match self.0.as_ref().map(Weak::upgrade) {
            Some(Some(runner)) => return Ok(runner),
            Some(None) => ENDED,
            None => {
                "this handler can't use steps; register it with `Worker::handle` (not `handle_tx`) \
                 and take one job at a time instead of a batch. In a test, run it with \
                 `Worker::drain_now` instead of calling it with `testing::attempt`"
            }
        };
        Err(failure(name, &reason))
    }

    /// Awaits a step. If the step halts, stays pending until the attempt is over, without keeping
    /// the claim alive. Only a task that outlives the handler sees the resulting error.
    pub(crate) async fn unless_halted<T>(
        &self,
        name: &str,
        step: impl Future<Output = Result<T, StepError>>,
    ) -> Result<T, Failure> {
        match step.await {
            Ok(value) => return Ok(value),
            Err(StepError::Failed(failure)) => {
                if let Some(runner) = self.0.as_ref().and_then(Weak::upgrade) {
                    runner.replay().record_failure(name, &failure);
                }
                return Err(failure);
            }
            Err(StepError::Halted) => {}
        }
        let alive = self.0.as_ref().and_then(Weak::upgrade).map(|runner| {
            runner.replay().halt_branch();
            runner.replay().alive()
        });
        if let Some(mut alive) = alive {
            alive.changed().await.ok();
        }
        Err(ENDED.into())
    }

    pub(crate) fn workflow<E: Engine>(
        &self,
        name: &str,
    ) -> Result<Arc<WorkflowRunner<E>>, Failure> {
        let runner: Arc<dyn Any + Send + Sync> = self.runner(name)?;
        runner.downcast().map_err(|_| {
            let engine = type_name::<E>();
            failure(
                name,
                &format!("the worker's store has another engine than `{engine}`"),
            )
        })
    }
}

/// Encodes a step's value. A failure is permanent, because each retry would repeat the step's
/// effect and still store nothing.
pub(crate) fn encode<T: Serialize>(name: &str, value: &T) -> Result<Vec<u8>, Failure> {
    payload::encode(value, VALUE_LIMIT).map_err(|error| Failure::permanent(failure(name, &error)))
}

/// Decodes the value of a step that an earlier attempt has completed. If that fails, the step's type has changed.
pub(crate) fn replayed<T: DeserializeOwned>(
    runner: &dyn Runner,
    name: &str,
    value: Option<Vec<u8>>,
) -> Result<T, StepError> {
    decode(name, value.as_deref()).map_err(|error| runner.replay().refuse_value(name, &error))
}

pub(crate) fn decode<T: DeserializeOwned>(name: &str, value: Option<&[u8]>) -> Result<T, Failure> {
    payload::decode(value.unwrap_or_default()).map_err(|error| {
        let cause = std::error::Error::source(&error).map_or(String::new(), ToString::to_string);
        let reason = format!("its value or signal does not decode: it {OTHER_TYPE}: {cause}");
        failure(name, &reason)
    })
}
