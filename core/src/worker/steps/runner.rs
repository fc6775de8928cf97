//! The reads and writes of a run. One that fails halts the attempt, so that no handler takes it for a failure of its step.

use std::any::Any;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use serde::Serialize;
use tokio::sync::OwnedSemaphorePermit;

use super::memory::{Found, Halt, Memory, Running, Stop, failure};
use crate::engine::run::lacks_runs;
use crate::engine::{Engine, NewStep, RunPage, SavedStep, StepKind};
use crate::error::{Error, Result};
use crate::queue::builder::JobBuilder;
use crate::seam::Write;
use crate::store::Store;
use crate::tx::{OwnClaim, Tx};
use crate::worker::jobs::claimed::{CLAIM_LOST, ClaimedJob};
use crate::worker::jobs::executor::attempt::with_limit_paused;
use crate::worker::jobs::executor::transaction::commit_one;
use crate::worker::jobs::tracker::Tracker;
use crate::worker::{Failure, Outcome};

/// Time for which a write shows that the claim holds. Heartbeats may take much longer to notice a cancel or a lapse.
const CONFIRMED_FOR: Duration = Duration::from_secs(1);

type Stepping<'s, T> = BoxFuture<'s, Result<T, Stop>>;

/// The calls of a claim that need no engine's type.
pub(crate) trait Runner: Any + Send + Sync {
    /// Returns the value of a step that has ended, or lets it run.
    fn find<'s>(&'s self, name: &'s str, kind: StepKind) -> Stepping<'s, Found<'s>>;

    /// Begins the run before an outside effect, so that its key and its payload stay, and confirms the claim unless a write has just
    /// done so.
    fn begin<'s>(&'s self, name: &'s str) -> Stepping<'s, ()>;

    /// Returns the number of the attempt as the job has it now.
    fn attempts(&self) -> i64;

    fn memory(&self) -> &Memory;

    /// Ends a step with its value, or waits. Returns the value of a signal.
    fn save<'s>(
        &'s self,
        step: Running<'s>,
        value: Option<&'s [u8]>,
        timeout: Option<Duration>,
    ) -> Stepping<'s, Option<Vec<u8>>>;
}

/// The workflow side of one attempt.
pub(crate) struct Workflow<E: Engine> {
    tracker: Arc<Tracker<E>>,
    claimed: Arc<ClaimedJob>,
    memory: Memory,
}

impl<E: Engine> Runner for Workflow<E> {
    fn find<'s>(&'s self, name: &'s str, kind: StepKind) -> Stepping<'s, Found<'s>> {
        Box::pin(async move {
            let store = self.store();
            if !store.engine().has_runs() {
                return Err(failure(name, &lacks_runs()).into());
            }
            let running = self
                .memory
                .start(name, kind, store.seam().map(|seam| &**seam))?;
            if !self.memory.is_loaded() {
                let (steps, is_snapshot) = match self.claimed.job.run_id {
                    Some(_) => self.persist(|| store.read_steps(&self.claimed.job)).await?,
                    None => Default::default(),
                };
                self.memory.load(steps, is_snapshot);
            }
            let found = running.find()?;
            if matches!(found, Found::Open(_)) {
                // A step may end in one poll. This way one beside it fails on each engine.
                give_way().await;
                self.unless_cancelled(name)?;
            }
            Ok(found)
        })
    }

    fn begin<'s>(&'s self, name: &'s str) -> Stepping<'s, ()> {
        Box::pin(async move {
            self.may_run_body(name)?;
            let store = self.store();
            let claim = self.claimed.claim_id();
            let confirm = || async { store.live()?.begin_run(&claim).await };
            let confirmed_at = self
                .memory
                .confirmed_at()
                .unwrap_or(self.claimed.claimed_at);
            let requested = self.tracker.shared.now();
            let holds = if !self.memory.has_begun() {
                self.persist(|| async { store.at_point(Write::Start, pin!(confirm())).await })
                    .await?
            } else if requested - confirmed_at > CONFIRMED_FOR {
                // This is no point of an exploration, since it depends on the real time.
                self.persist(confirm).await?
            } else {
                return Ok(());
            };
            if !holds {
                return Err(self.end_with(CLAIM_LOST.into()));
            }
            self.note_write(requested);
            self.may_run_body(name)
        })
    }

    fn attempts(&self) -> i64 {
        self.claimed.attempts()
    }

    fn memory(&self) -> &Memory {
        &self.memory
    }

    fn save<'s>(
        &'s self,
        mut step: Running<'s>,
        value: Option<&'s [u8]>,
        timeout: Option<Duration>,
    ) -> Stepping<'s, Option<Vec<u8>>> {
        Box::pin(async move {
            let saved = self
                .save_without_tx(&self.new_step(&mut step, value, timeout))
                .await?;
            self.follow(step, value, saved)
        })
    }
}

impl<E: Engine> Workflow<E> {
    pub(super) fn new(tracker: &Arc<Tracker<E>>, claimed: &Arc<ClaimedJob>) -> Self {
        Self {
            tracker: Arc::clone(tracker),
            claimed: Arc::clone(claimed),
            memory: Memory::default(),
        }
    }

    fn store(&self) -> &Store<E> {
        &self.tracker.shared.store
    }

    /// A successful write proves that the claim held when the write was sent.
    fn note_write(&self, sent_at: Instant) {
        let key = self.claimed.key();
        self.tracker.update(|state| state.step_saved(key, sent_at));
        self.memory.note_write(sent_at);
    }

    fn new_step<'s>(
        &'s self,
        step: &mut Running<'s>,
        value: Option<&'s [u8]>,
        timeout: Option<Duration>,
    ) -> NewStep<'s> {
        let is_fresh = self.claimed.job.attempts == 1 && self.claimed.job.last_error.is_none();
        NewStep {
            claim: self.claimed.claim_id(),
            run_id: self.claimed.job.run_or_own_id(),
            number: step.number(),
            name: step.name,
            kind: step.kind,
            value,
            timeout_s: timeout.map(|time| self.store().seconds_for(time)),
            fan_in: step.fan_in,
            changes_job: !(self.memory.has_progressed() || self.memory.has_begun() && is_fresh),
        }
    }

    async fn save_without_tx(&self, step: &NewStep<'_>) -> Result<SavedStep, Stop> {
        let requested = self.tracker.shared.now();
        let saved = self.persist(|| self.store().save_step(*step)).await?;
        Ok(self.note_if_ended(saved, requested))
    }

    /// A step that has ended shows that the claim held at the time of its request.
    fn note_if_ended(&self, saved: SavedStep, requested: Instant) -> SavedStep {
        if matches!(saved, SavedStep::Ended(_)) {
            self.note_write(requested);
        }
        saved
    }

    /// Returns the value of a signal if a step has ended, and otherwise halts.
    fn follow(
        &self,
        mut step: Running<'_>,
        given: Option<&[u8]>,
        saved: SavedStep,
    ) -> Result<Option<Vec<u8>>, Stop> {
        match saved {
            SavedStep::Ended(signal) => {
                let bytes = given.or(signal.as_deref()).map_or(0, <[u8]>::len);
                self.memory.note_end(step.name, bytes);
                self.claimed.reset_attempts();
                match self.store().seam() {
                    Some(seam) if seam.restarts() => Err(self
                        .memory
                        .halt(Halt::End(Ok(Outcome::Snooze(Duration::ZERO))))),
                    _ => Ok(signal),
                }
            }
            SavedStep::Waits(deadline) => {
                let seconds =
                    deadline.saturating_sub(self.claimed.job.claimed_at.unwrap_or(deadline));
                let halt = Halt::Suspend(
                    step.number(),
                    Duration::from_secs(seconds.max(0).unsigned_abs()),
                );
                step.stay();
                Err(self.memory.halt(halt))
            }
            SavedStep::ClaimLost | SavedStep::Joined => Err(self.end_with(CLAIM_LOST.into())),
        }
    }

    /// Begins the transaction of a step, when it has its turn. As for `handle_tx`, that wait is no time of the attempt.
    pub(crate) async fn begin_step(
        &self,
        name: &str,
    ) -> Result<(Tx<E>, Option<OwnedSemaphorePermit>), Stop> {
        let store = self.store();
        let token = self.claimed.token();
        let begin = with_limit_paused(&self.tracker, &self.claimed, async {
            let turn = tokio::select! {
                biased;
                turn = store.turns().transaction() => turn,
                () = token.cancelled() => None,
                () = self.tracker.shared.stop.cancelled() => None,
            };
            self.may_run_body(name)?;
            Ok::<_, Stop>((store.begin_tx().await, turn))
        });
        let (begun, turn) = begin.await?;
        let mut tx = begun.map_err(|error| self.end_with(Failure::interrupted(&error)))?;
        self.may_run_body(name)?;
        tx.own.push(OwnClaim::of(&self.claimed.job));
        Ok((tx, turn))
    }

    /// Stores a step as the last write of its transaction, and commits.
    pub(crate) async fn commit_step(
        &self,
        tx: Tx<E>,
        mut step: Running<'_>,
        value: &[u8],
    ) -> Result<(), Stop> {
        let new = self.new_step(&mut step, Some(value), None);
        let saved = self.save_and_commit(tx, &new).await?;
        self.follow(step, Some(value), saved).map(drop)
    }

    async fn save_and_commit(&self, mut tx: Tx<E>, step: &NewStep<'_>) -> Result<SavedStep, Stop> {
        let failed = |error| self.fail(step.name, &error);
        let requested = self.tracker.shared.now();
        let saved = tx.save_step(step).await.map_err(failed)?;
        if saved != SavedStep::ClaimLost {
            match tx.commit().await {
                // The attempt ends, but does not count.
                Err(error)
                    if error.is_transient() && !error.is_locked() && self.is_stored(step).await =>
                {
                    return Err(self.end_with(Failure::interrupted(&error)));
                }
                committed => committed.map_err(failed)?,
            }
        } else if tx.has_own_cancel() {
            // The step has cancelled its own job.
            let result = commit_one(&self.tracker, &self.claimed, tx).await;
            return Err(self.memory.halt(Halt::End(result)));
        } else {
            tx.rollback().await.ok();
        }
        Ok(self.note_if_ended(saved, requested))
    }

    /// Returns `true` if a commit without an answer has stored a step. The write waits for a commit that is under way.
    async fn is_stored(&self, step: &NewStep<'_>) -> bool {
        let (store, mut page) = (self.store(), RunPage::of(&self.claimed.job));
        (page.after.1, page.limit) = (step.number - 1, 1);
        let read = || async {
            store.live()?.begin_run(&step.claim).await?;
            store.live()?.list_steps(page).await
        };
        let stored = self.tracker.retry_while_leased(&self.claimed, read).await;
        stored.is_ok_and(|steps| !steps.is_empty())
    }

    /// Enqueues the children of a join unless it is stored, and returns their encoded counts when it is over.
    pub(crate) async fn join<T: Serialize + Sync>(
        &self,
        mut step: Running<'_>,
        children: JobBuilder<'_, E, T, Vec<i64>>,
        timeout: Duration,
    ) -> Result<Vec<u8>, Stop> {
        let saved = if step.fan_in.is_some() {
            self.save_without_tx(&self.new_step(&mut step, None, Some(timeout)))
                .await?
        } else {
            let (mut tx, _turn) = self.begin_step(step.name).await?;
            match children
                .send_children(&mut tx, (self.claimed.claim_id().queue, &self.claimed.job))
                .await
            {
                Ok(id) => step.fan_in = Some(id),
                Err(error @ Error::Database(_)) => return Err(self.fail(step.name, &error)),
                Err(error) => {
                    tx.rollback().await.ok();
                    return Err(failure(step.name, &error).into());
                }
            }
            self.save_and_commit(tx, &self.new_step(&mut step, None, Some(timeout)))
                .await?
        };
        let (SavedStep::Joined, Some(id)) = (&saved, step.fan_in) else {
            return self
                .follow(step, None, saved)
                .map(Option::unwrap_or_default);
        };
        let Some(counts) = self.persist(|| self.store().fan_in(id)).await? else {
            return Err(self.end_with(failure(step.name, &"its fan-in is gone")));
        };
        let counts = super::encode(step.name, &counts)?;
        self.save(step, Some(&counts), Some(timeout)).await?;
        Ok(counts)
    }

    /// Repeats a call that is safe to repeat, and halts if it still fails.
    async fn persist<T, F>(&self, call: impl Fn() -> F) -> Result<T, Stop>
    where
        F: Future<Output = Result<T>>,
    {
        let result = self.tracker.retry_while_leased(&self.claimed, call).await;
        result.map_err(|error| self.end_with(error.into()))
    }

    fn unless_cancelled(&self, name: &str) -> Result<(), Stop> {
        if self.claimed.token().is_cancelled() {
            return Err(self.end_with(failure(name, &"the attempt was cancelled before it")));
        }
        Ok(())
    }

    /// The check before a step's body, repeated after every wait. A step that began during
    /// shutdown could be cut off, and the next worker would repeat its effects.
    fn may_run_body(&self, name: &str) -> Result<(), Stop> {
        self.unless_cancelled(name)?;
        if self.tracker.shared.stop.is_cancelled() {
            return Err(self.memory.halt(Halt::Shutdown));
        }
        Ok(())
    }

    fn fail(&self, name: &str, error: &Error) -> Stop {
        self.end_with(match error.is_locked() {
            true => Failure::interrupted(error),
            false => failure(name, error),
        })
    }

    fn end_with(&self, failure: Failure) -> Stop {
        self.memory.halt(Halt::End(Err(failure)))
    }
}

/// Is pending once, and ready to go on at once.
async fn give_way() {
    let mut has_waited = false;
    poll_fn(|context| match std::mem::replace(&mut has_waited, true) {
        true => Poll::Ready(()),
        false => {
            context.waker().wake_by_ref();
            Poll::Pending
        }
    })
    .await;
}
