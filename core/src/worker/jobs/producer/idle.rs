//! Telling the [idle detector](crate::worker::idle_detector) when a queue has run out of work.

use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::sleep;

use super::Producer;
use crate::engine::Engine;
use crate::error::Result;
use crate::worker::catch_engine_panic;
use crate::worker::idle_detector::Round;
use crate::worker::jobs::tracker::{State, Tracker};

/// How often to check whether the last job has finished. This only reads memory, whereas waking
/// the producer for it would add to the cost of every job in every worker.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// After this many empty claims despite a ready job, we check whether they still make progress.
const EMPTY_CLAIMS: usize = 100;

/// Waits until the queue should claim in order to answer a round.
pub(super) async fn check_due<E: Engine>(tracker: &Tracker<E>) {
    tracker.shared.idle.asked().await;
    while tracker.read(State::holds_jobs) {
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the round that a claim could answer if it started now.
pub(super) fn answerable_round<E: Engine>(tracker: &Tracker<E>) -> Option<Round> {
    let round = tracker.shared.idle.unanswered()?;
    (!tracker.read(State::holds_jobs)).then_some(round)
}

#[derive(Default)]
pub(super) struct IdleCheck {
    empty_claims: usize,
    dead_jobs: Option<i64>,
}

impl IdleCheck {
    /// Reports a successful claim. `round` is the [`answerable_round`] from before the claim.
    pub(super) async fn claimed<E: Engine>(
        &mut self,
        producer: &Producer<'_, E>,
        round: Option<Round>,
        jobs: usize,
    ) -> Result<()> {
        let idle = &producer.tracker.shared.idle;
        if jobs > 0 {
            idle.note_work();
        }
        let Some(round) = round.filter(|_| jobs == 0) else {
            idle.note_success();
            return Ok(());
        };
        if catch_engine_panic(self.is_exhausted(producer)).await? {
            idle.answer(round);
        } else {
            // The round is still unanswered, so the next claim follows at once.
            yield_now().await;
        }
        Ok(())
    }

    /// An empty claim may only have cleared some of the expired jobs in front of a ready one. But a
    /// job that a transaction has locked looks ready too, so we stop once no more jobs are dying.
    async fn is_exhausted<E: Engine>(&mut self, producer: &Producer<'_, E>) -> Result<bool> {
        let part = producer.part;
        let engine = part.queue.engine_if_open()?;
        let name = &**part.queue.shared_name();
        let next = engine.next_ready(name).await?;
        if !part.may_have_ready_job(next).await? {
            *self = Self::default();
            return Ok(true);
        }
        self.empty_claims += 1;
        if self.empty_claims < EMPTY_CLAIMS {
            return Ok(false);
        }
        let counts = engine.count_jobs(&[name], i64::MAX).await?;
        let dead_jobs = counts.first().map(|counts| counts.dead);
        if dead_jobs == self.dead_jobs {
            return Ok(true);
        }
        *self = Self {
            empty_claims: 0,
            dead_jobs,
        };
        Ok(false)
    }
}
