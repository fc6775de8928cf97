//! Starting a step, and finding out whether an earlier attempt has stored it.

use std::future::poll_fn;
use std::sync::atomic::Ordering;
use std::task::Poll;

use super::WorkflowRunner;
use crate::engine::workflow::lacks_runs;
use crate::engine::{Engine, StepKind};
use crate::faults::Write;
use crate::lock::held::enclosing_lock;
use crate::outlined::outlined;
use crate::queue::workflow::unfinished::UnfinishedSteps;
use crate::worker::workflow::replay::{Lookup, StepError, StepGuard, failure};
use crate::worker::workflow::rules::Call;

impl<E: Engine> WorkflowRunner<E> {
    pub(super) fn start_step<'s>(
        &'s self,
        name: &'s str,
        call: Call,
    ) -> Result<StepGuard<'s>, StepError> {
        if !self.store().engine().has_runs() {
            return Err(failure(name, &lacks_runs()).into());
        }
        self.replay.start(name, call, self.injector())
    }

    pub(super) async fn look_up<'s>(
        &'s self,
        running: StepGuard<'s>,
    ) -> Result<Lookup<'s>, StepError> {
        self.load_steps().await?;
        self.replay.note_call(running.name);
        if running.branch.is_some() {
            outlined(running.let_siblings_replay()).await?;
        }
        self.check_step(&running)?;
        let step = match running.find()? {
            Lookup::Open(step) => step,
            stored => return Ok(stored),
        };
        if self.checks_branches && step.must_await_check() {
            return Err(StepError::Halted);
        }
        let is_wait = matches!(
            step.kind,
            StepKind::Sleep | StepKind::Signal | StepKind::Join
        );
        if is_wait && let Some(lock) = enclosing_lock() {
            let reason = format!(
                "a wait would release the lock {lock:?}; wait outside `run_locked`, or use a group to run workflows one at a time"
            );
            return Err(failure(step.name, &reason).into());
        }
        // A step may complete in a single poll. Yield, so that concurrent steps overlap and
        // are rejected consistently on every engine.
        yield_once().await;
        if let Some(injector) = self.store().fault_injector()
            && is_wait
            && !step.is_stored()
        {
            outlined(injector.before_write(Write::Wait)).await;
        }
        self.check_not_cancelled(step.name)?;
        // Once this step is stored, a later handler needn't have the guard that let it pass the unfinished ones.
        if self.replay.has_stale_list() {
            outlined(self.update_list()).await?;
        }
        if step.kind == StepKind::Step && self.is_requeued_after_request().await? {
            return outlined(self.cancel_step(step)).await.map(Lookup::Failed);
        }
        self.finish_backoff(step).await
    }

    pub(super) async fn load_steps(&self) -> Result<(), StepError> {
        if !self.replay.is_loaded() {
            let (steps, is_snapshot) = match self.claimed.job.run_id {
                Some(id) => {
                    let read = || {
                        self.store()
                            .read_steps_after(id, UnfinishedSteps::NUMBER - 1)
                    };
                    self.with_retries(read).await?
                }
                None => Default::default(),
            };
            self.claimed.is_workflow.store(true, Ordering::Relaxed);
            self.replay.load(steps, is_snapshot);
        }
        Ok(())
    }
}

/// Returns `Pending` once and wakes the task immediately.
async fn yield_once() {
    let mut has_waited = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_waited, true) {
            Poll::Ready(())
        } else {
            context.waker().wake_by_ref();
            Poll::Pending
        }
    })
    .await;
}
