//! The jobs of one queue in a drain.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use super::AT_ONCE;
use super::locked::EmptyClaims;
use super::step::Turn;
use crate::engine::Engine;
use crate::error::Result;
use crate::worker::Shared;
use crate::worker::jobs::{Attempts, QueuePart};

/// Number of empty claims after which a drain checks that they have ended any job.
const EMPTY_CLAIMS: usize = 100;

impl<E: Engine> QueuePart<E> {
    /// Runs some jobs, if any can run.
    ///
    /// A claim ends a bounded number of overdue jobs, so it may be empty although a later one is not. But a job that a
    /// transaction has locked stays ready, and no claim gets it. Once its queue has had enough `empty` claims, its turns are short.
    pub(super) async fn drain<'p>(
        &'p self,
        shared: &Arc<Shared<E>>,
        empty: &mut EmptyClaims<'p>,
    ) -> Result<Turn> {
        let (engine, name) = (shared.store.live()?, &**self.queue.shared_name());
        let (mut dead, mut next) = (None, None);
        loop {
            let earlier = empty.get(name).copied().unwrap_or(0);
            for _ in 0..EMPTY_CLAIMS.saturating_sub(earlier).max(1) {
                if self.run_one_claim(shared).await? {
                    return Ok(Turn::Worked);
                }
                next = engine.next_ready(name).await?;
                let is_ready = match next {
                    Some(Duration::ZERO) => true,
                    Some(next) if next <= AT_ONCE => {
                        let policy = self.queue.policy().await?;
                        !policy.has_rate() || policy.rate.is_none() && next == AT_ONCE
                    }
                    _ => false,
                };
                if !is_ready {
                    if next.is_none_or(|next| next > AT_ONCE) {
                        empty.remove(name);
                    }
                    return Ok(Turn::Idle(next));
                }
                *empty.entry(name).or_default() += 1;
            }
            let counts = engine.count_jobs(&[name], i64::MAX).await?;
            let counted = counts.first().map(|counts| counts.dead);
            match std::mem::replace(&mut dead, counted) {
                before if before == counted => return Ok(Turn::Idle(next)),
                Some(_) => drop(empty.remove(name)),
                None => {}
            }
        }
    }

    async fn run_one_claim(&self, shared: &Arc<Shared<E>>) -> Result<bool> {
        let attempts = Attempts::new(self, shared);
        let slots = match shared.store.seam() {
            // An explorer needs the same order each time.
            Some(_) => 1,
            None => u32::try_from(self.slots).unwrap_or(u32::MAX),
        };
        let free = Arc::new(Semaphore::new(self.slots))
            .acquire_many_owned(slots)
            .await;
        let Ok(free) = free else { return Ok(false) };
        let (started, _) = self
            .start_attempts(free, None, None, &attempts, shared)
            .await?;
        attempts.slots.ended().await;
        attempts.done.close();
        attempts.done.complete_all(shared).await;
        Ok(started > 0)
    }
}
