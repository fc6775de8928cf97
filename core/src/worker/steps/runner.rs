//! The reads and writes of a run. One that fails halts the attempt, so that no handler takes it for a failure of its step.

use std::any::Any;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::future::BoxFuture;
use serde::Serialize;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::memory::{Found, Halt, Memory, Running, Stop, failure};
use crate::engine::run::lacks_runs;
use crate::engine::{ClaimId, Engine, NewStep, Outcome as Ending, RunPage, SavedStep, StepKind};
use crate::error::{Error, Result};
use crate::queue::builder::JobBuilder;
use crate::seam::Write;
use crate::tx::{OwnClaim, Tx};
use crate::worker::jobs::attempt::{CLAIM_LOST, Claimed};
use crate::worker::jobs::transaction::commit;
use crate::worker::{Failure, Outcome};

/// Time for which a write shows that the claim holds. Heartbeats may take much longer to notice a cancel or a lapse.
const CONFIRMED_FOR: Duration = Duration::from_secs(1);

type Stepping<'s, T> = BoxFuture<'s, Result<T, Stop>>;

/// The calls of a claim that need no engine's type.
pub(super) trait Runner: Any + Send + Sync {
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

impl<E: Engine> Runner for Claimed<E> {
    fn find<'s>(&'s self, name: &'s str, kind: StepKind) -> Stepping<'s, Found<'s>> {
        Box::pin(async move {
            let store = &self.shared.store;
            if !store.engine().has_runs() {
                return Err(failure(name, &lacks_runs()).into());
            }
            let running = self
                .run
                .start(name, kind, store.seam().map(|seam| &**seam))?;
            if !self.run.is_loaded() {
                let (steps, is_snapshot) = match self.job.run_id {
                    Some(_) => self.persist(|| store.read_steps(&self.job)).await?,
                    None => Default::default(),
                };
                self.run.load(steps, is_snapshot);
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
            let (store, claim) = (&self.shared.store, self.claim());
            let confirm = || async { store.live()?.begin_run(&claim).await };
            let confirmed_at = self.run.confirmed_at().unwrap_or(self.claimed);
            let requested = self.shared.claims.now();
            let holds = if !self.run.has_begun() {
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
            self.unless_cancelled(name)
        })
    }

    fn attempts(&self) -> i64 {
        Claimed::attempts(self)
    }

    fn memory(&self) -> &Memory {
        &self.run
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

impl<E: Engine> Claimed<E> {
    fn claim(&self) -> ClaimId<'_> {
        self.settlement(Ending::Release { delay: 0 }).claim
    }

    fn new_step<'s>(
        &'s self,
        step: &mut Running<'s>,
        value: Option<&'s [u8]>,
        timeout: Option<Duration>,
    ) -> NewStep<'s> {
        let is_fresh = self.job.attempts == 1 && self.job.last_error.is_none();
        NewStep {
            claim: self.claim(),
            run_id: self.job.run_or_own_id(),
            number: step.number(),
            name: step.name,
            kind: step.kind,
            value,
            timeout_s: timeout.map(|time| self.shared.store.seconds_for(time)),
            fan_in: step.fan_in,
            changes_job: !(self.run.has_progressed() || self.run.has_begun() && is_fresh),
        }
    }

    async fn save_without_tx(&self, step: &NewStep<'_>) -> Result<SavedStep, Stop> {
        let requested = self.shared.claims.now();
        let saved = self.persist(|| self.shared.store.save_step(*step)).await?;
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
                self.run.note_end(step.name, bytes);
                match self.shared.store.seam() {
                    Some(seam) if seam.restarts() => Err(self
                        .run
                        .halt(Halt::End(Ok(Outcome::Snooze(Duration::ZERO))))),
                    _ => Ok(signal),
                }
            }
            SavedStep::Waits(deadline) => {
                let seconds = deadline.saturating_sub(self.job.claimed_at.unwrap_or(deadline));
                let halt = Halt::Suspend(
                    step.number(),
                    Duration::from_secs(seconds.max(0).unsigned_abs()),
                );
                step.stay();
                Err(self.run.halt(halt))
            }
            SavedStep::ClaimLost | SavedStep::Joined => Err(self.end_with(CLAIM_LOST.into())),
        }
    }

    /// Begins the transaction of a step, when it has its turn. As for `handle_tx`, that wait is no time of the attempt.
    pub(super) async fn begin_step(
        &self,
        name: &str,
    ) -> Result<(Tx<E>, Option<OwnedSemaphorePermit>), Stop> {
        let store = &self.shared.store;
        let begin = self.outside_of_limit(async {
            let turn = tokio::select! {
                biased;
                turn = store.turns().transaction() => turn,
                () = self.cancel.cancelled() => None,
            };
            self.unless_cancelled(name)?;
            Ok::<_, Stop>((store.begin_tx().await, turn))
        });
        let (begun, turn) = begin.await?;
        let mut tx = begun.map_err(|error| self.end_with(Failure::interrupted(&error)))?;
        self.unless_cancelled(name)?;
        tx.own.push(OwnClaim::of(&self.job));
        Ok((tx, turn))
    }

    /// Stores a step as the last write of its transaction, and commits.
    pub(super) async fn commit_step(
        self: &Arc<Self>,
        tx: Tx<E>,
        mut step: Running<'_>,
        value: &[u8],
    ) -> Result<(), Stop> {
        let new = self.new_step(&mut step, Some(value), None);
        let saved = self.save_and_commit(tx, &new).await?;
        self.follow(step, Some(value), saved).map(drop)
    }

    async fn save_and_commit(
        self: &Arc<Self>,
        mut tx: Tx<E>,
        step: &NewStep<'_>,
    ) -> Result<SavedStep, Stop> {
        let failed = |error| self.fail(step.name, &error);
        let requested = self.shared.claims.now();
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
            let result = match commit(std::slice::from_ref(self), tx).await {
                Ok(holds) if holds[..] == [true] => Ok(Outcome::Done),
                Ok(_) => Err(CLAIM_LOST.into()),
                Err(failure) => Err(failure),
            };
            return Err(self.run.halt(Halt::End(result)));
        } else {
            tx.rollback().await.ok();
        }
        Ok(self.note_if_ended(saved, requested))
    }

    /// Returns `true` if a commit without an answer has stored a step. The write waits for a commit that is under way.
    async fn is_stored(&self, step: &NewStep<'_>) -> bool {
        let (store, mut page) = (&self.shared.store, RunPage::of(&self.job));
        (page.after.1, page.limit) = (step.number - 1, 1);
        let read = || async {
            store.live()?.begin_run(&step.claim).await?;
            store.live()?.list_steps(page).await
        };
        let stored = self.while_held(read).await;
        stored.is_ok_and(|steps| !steps.is_empty())
    }

    /// Enqueues the children of a join unless it is stored, and returns their encoded counts when it is over.
    pub(super) async fn join<T: Serialize + Sync>(
        self: &Arc<Self>,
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
                .send_children(&mut tx, (self.claim().queue, &self.job))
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
        let Some(counts) = self.persist(|| self.shared.store.fan_in(id)).await? else {
            return Err(self.end_with(failure(step.name, &"its fan-in is gone")));
        };
        let counts = super::encode(step.name, &counts)?;
        self.save(step, Some(&counts), Some(timeout)).await?;
        Ok(counts)
    }

    /// Ends the claim at the wait with this number.
    pub(crate) async fn suspend(&self, number: i64) -> Result<bool> {
        let (store, claim) = (&self.shared.store, self.claim());
        let suspend = pin!(store.live()?.suspend_run(&claim, number));
        store.at_point(Write::Suspend, suspend).await
    }

    /// Repeats a call that is safe to repeat, and halts if it still fails.
    async fn persist<T, F>(&self, call: impl Fn() -> F) -> Result<T, Stop>
    where
        F: Future<Output = Result<T>>,
    {
        let result = self.while_held(call).await;
        result.map_err(|error| self.end_with(error.into()))
    }

    /// Halts an attempt that is cancelled. Each wait before the body of a step is followed by this.
    fn unless_cancelled(&self, name: &str) -> Result<(), Stop> {
        match self.cancel.is_cancelled() {
            true => Err(self.end_with(failure(name, &"the attempt was cancelled before it"))),
            false => Ok(()),
        }
    }

    fn fail(&self, name: &str, error: &Error) -> Stop {
        self.end_with(match error.is_locked() {
            true => Failure::interrupted(error),
            false => failure(name, error),
        })
    }

    fn end_with(&self, failure: Failure) -> Stop {
        self.run.halt(Halt::End(Err(failure)))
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
