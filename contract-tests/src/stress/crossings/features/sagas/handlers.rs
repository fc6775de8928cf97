//! The workflow and its children. A *generation* is the part between two continuations.

use std::time::SystemTime;

use alkstore::engine::locked;
use alkstore::worker::{CallError, StepRetry};
use alkstore::{DAY, SECOND};
use serde::{Deserialize, Serialize};

use super::super::prelude::*;
use super::{CHILDREN, NEXT, Records, SAGAS, queue};

const TRIES: u8 = 2;
const CHILD_OUTPUT: u8 = 7;

type Run = Attempt<Arc<Round>>;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Input {
    pub(super) number: usize,
    pub(super) generation: usize,
}

/// The choices that must be the same on every replay of a workflow.
#[derive(Debug, Clone, Copy)]
pub(super) struct Script {
    pub(super) generations: usize,
    /// Whether a failed try is permanent.
    fails_permanently: bool,
    child: Option<Child>,
    sleeps_under_lock: bool,
    pub(super) endless_wait: Option<EndlessWait>,
}

/// A child's payload, which says what it does.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
enum Child {
    Answer,
    ContinueThenAnswer,
    Die,
    CancelItself,
    /// Only finishes if the parent's cancellation is forwarded.
    Sleep,
}

/// A final wait that only a cancellation ends.
#[derive(Debug, Clone, Copy)]
pub(super) enum EndlessWait {
    Call,
    Join,
    /// A sleep while the child of a timed-out call is still live.
    Sleep,
}

impl Script {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let children = [
            Child::Answer,
            Child::ContinueThenAnswer,
            Child::Die,
            Child::CancelItself,
        ];
        let waits = [EndlessWait::Call, EndlessWait::Join, EndlessWait::Sleep];
        Self {
            generations: pick(rng, &[1, 1, 2, 3]),
            fails_permanently: one_in(rng, 3),
            child: rng.bool().then(|| pick(rng, &children)),
            sleeps_under_lock: one_in(rng, 5),
            endless_wait: one_in(rng, 3).then(|| pick(rng, &waits)),
        }
    }

    pub(super) fn tries_before_failure(self) -> usize {
        if self.fails_permanently {
            1
        } else {
            TRIES.into()
        }
    }
}

pub(super) fn register(
    store: &BoxedStore,
    records: &Arc<Records>,
    worker: RoundWorker,
) -> Result<RoundWorker> {
    let children = queue(store, CHILDREN)?;
    let worker = worker.handle(children.slots(2), async move |mut run, child| {
        run.state.attempts.begin(CHILDREN, 0, run.id, None);
        check_last_error(&run.state, &run);
        if run.last_error.as_deref() == Some(PLANNED) {
            run.state.report("a permanent failure is retried", run.id);
        }
        match child {
            Child::Answer => Ok(run.output(&CHILD_OUTPUT)?),
            Child::ContinueThenAnswer => run.continue_with(&Child::Answer).await,
            Child::Die => Err(Failure::permanent(PLANNED)),
            Child::CancelItself => {
                let itself = children.workflow(run.id);
                run.step_tx("cancel", async |tx| {
                    itself.request_cancel_tx(tx).await?;
                    Ok(())
                })
                .await?;
                run.sleep("forever", DAY).await
            }
            Child::Sleep => run.sleep("forever", DAY).await,
        }
    });
    let store = store.clone();
    let records = Arc::clone(records);
    Ok(worker.handle(
        queue::<Input>(&store, SAGAS)?.slots(3),
        move |run, input| {
            let script = locked(&records)[input.number].script;
            let round = Arc::clone(&run.state);
            Saga {
                run,
                round,
                store,
                records,
                input,
                script,
            }
            .handle()
        },
    ))
}

/// One attempt at a workflow.
struct Saga {
    run: Run,
    round: Arc<Round>,
    store: BoxedStore,
    records: Arc<Records>,
    input: Input,
    script: Script,
}

impl Saga {
    async fn handle(mut self) -> Result<(), Failure> {
        check_last_error(&self.round, &self.run);
        // Boxed, because unoptimized builds copy this large future on the stack.
        let result = Box::pin(self.run_generation()).await;
        let state = match &result {
            Ok(()) => JobState::Done,
            Err(error) if error.is_cancelled() => {
                // A repeated request must reach neither this wait nor its child.
                self.call("undo", Child::Answer).await?;
                self.effect("clean up").await?;
                JobState::Cancelled
            }
            Err(_) => return result,
        };
        self.maybe_die()?;
        locked(&self.records)[self.input.number].returned = Some(state);
        result
    }

    async fn run_generation(&mut self) -> Result<(), Failure> {
        let Input { number, generation } = self.input;
        self.maybe_die()?;
        let branches = (self.effect("reserve"), self.try_booking());
        let ((), is_booked) = self.run.all(branches).await?;
        self.effect(if is_booked { "confirm" } else { "compensate" })
            .await?;

        let signal = self.run.receive(NEXT, DAY).await?;
        if signal != Some(generation) {
            self.round
                .report("a signal is lost or repeated", (number, generation, signal));
        }
        if let Some(child) = self.script.child.filter(|_| generation == 0) {
            self.call("call", child).await?;
        }
        if self.script.sleeps_under_lock {
            self.sleep_after_lock().await?;
        }
        if generation + 1 < self.script.generations {
            return self.continue_with_next().await;
        }
        if let Some(wait) = self.script.endless_wait {
            self.wait_for_cancellation(wait).await?;
            self.round.report("an endless wait returns", (number, wait));
        }
        self.effect("finish").await
    }

    /// Returns `true` once in `times` calls, but never while the round is finishing.
    fn sometimes(&self, times: u8) -> bool {
        self.round.is_busy() && one_in(&mut self.round.rng(), times)
    }

    fn maybe_die(&self) -> Result<(), Failure> {
        if self.sometimes(10) {
            return Err(Failure::permanent(PLANNED));
        }
        Ok(())
    }

    /// Commits an effect whose key is the generation and the step's name.
    async fn effect(&self, name: &str) -> Result<(), Failure> {
        let round = &self.round;
        let key = format!("{} {name}", self.input.generation);
        self.run
            .step_tx(name, async |tx| {
                let effect =
                    round
                        .attempts
                        .begin(SAGAS, self.input.number, self.run.id, Some(&key));
                round.linger(round.rng().u64(..10)).await;
                Ok(round.attempts.done(effect, Some(tx)).await?)
            })
            .await
    }

    /// The body's result is random, so a replay that ran it again would soon take both branches.
    async fn try_booking(&self) -> Result<bool, Failure> {
        let retry = StepRetry::attempts(TRIES.into())
            .backoff(SECOND * u32::from(self.sometimes(8)))
            .timeout(Duration::from_millis(5));
        let booking = self.run.try_step("book", retry, async || {
            let this_try = (self.input.generation, self.run.step_key("book"));
            locked(&self.records)[self.input.number]
                .tries
                .push(this_try);
            match self.round.rng().u8(..4) {
                0 | 1 => Ok(()),
                _ if self.script.fails_permanently => Err(Failure::permanent(PLANNED)),
                2 => Err(PLANNED.into()),
                _ => std::future::pending().await,
            }
        });
        Ok(booking.await?.is_ok())
    }

    async fn call(&mut self, name: &str, child: Child) -> Result<(), Failure> {
        let children = queue(&self.store, CHILDREN)?;
        let result = self.run.call(name, children.job(&child), DAY).await?;
        let expected = match child {
            Child::Answer | Child::ContinueThenAnswer => Ok(CHILD_OUTPUT),
            Child::Die => Err(CallError::Dead(PLANNED.to_owned())),
            Child::CancelItself | Child::Sleep => Err(CallError::Cancelled),
        };
        if result != expected {
            self.round
                .report("a call returns the wrong result", (child, result));
        }
        Ok(())
    }

    async fn sleep_after_lock(&mut self) -> Result<(), Failure> {
        let until = if self.sometimes(2) {
            SystemTime::now()
        } else {
            SystemTime::UNIX_EPOCH
        };
        let locked = async |_: &_| Ok::<_, alkstore::Error>(());
        self.store.run_locked(SAGAS, SECOND, locked).await.ok();
        self.run.sleep_until("nap", until).await
    }

    async fn continue_with_next(&mut self) -> Result<(), Failure> {
        let next = Input {
            generation: self.input.generation + 1,
            ..self.input
        };
        self.run.continue_with(&next).await
    }

    async fn wait_for_cancellation(&mut self, wait: EndlessWait) -> Result<(), Failure> {
        let children = queue(&self.store, CHILDREN)?;
        match wait {
            EndlessWait::Call => self.call("forever", Child::Sleep).await,
            EndlessWait::Join => {
                let members = children.each(&[Child::Answer, Child::Sleep]);
                self.run.join("forever", members, DAY).await.map(drop)
            }
            EndlessWait::Sleep => {
                let child = children.job(&Child::Sleep);
                let result = self
                    .run
                    .call::<()>("time out", child, Duration::ZERO)
                    .await?;
                if !matches!(result, Err(CallError::TimedOut { .. })) {
                    self.round.report("a call doesn't time out", result);
                }
                // The live child must prevent a continuation, or the audit finds an extra
                // generation. We try only once, because a replay may find the child cancelled.
                let has_tried = std::mem::replace(
                    &mut locked(&self.records)[self.input.number].has_tried_early_continuation,
                    true,
                );
                if !has_tried {
                    self.continue_with_next().await.ok();
                }
                self.run
                    .sleep_until("forever", SystemTime::now() + DAY)
                    .await
            }
        }
    }
}
