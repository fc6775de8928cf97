//! Draining one queue.

use std::time::Duration;

use super::AT_ONCE;
use super::locked::EmptyClaims;
use super::step::Turn;
use crate::engine::Engine;
use crate::error::Result;
use crate::worker::jobs::QueuePart;
use crate::worker::jobs::leases::Leases;

/// After this many empty claims, the drain checks whether they are still marking jobs as dead.
const EMPTY_CLAIMS: usize = 100;

impl<E: Engine> QueuePart<E> {
    /// Runs some jobs, if any can run.
    ///
    /// An empty claim doesn't prove that the queue is idle. Each claim only clears a bounded number
    /// of overdue jobs, so a later one may find work. We can't retry forever either, because a job
    /// locked by a transaction looks ready but is never claimed. So we stop once the number of dead
    /// jobs stops changing. `empty` carries the count between calls, so later calls give up sooner.
    pub(super) async fn drain<'p>(
        &'p self,
        leases: &Leases<E>,
        empty: &mut EmptyClaims<'p>,
    ) -> Result<Turn> {
        let (engine, name) = (leases.shared.store.live()?, &**self.queue.shared_name());
        let (mut dead, mut next) = (None, None);
        loop {
            let earlier = empty.get(name).copied().unwrap_or(0);
            for _ in 0..EMPTY_CLAIMS.saturating_sub(earlier).max(1) {
                if self.run_one_claim(leases).await? {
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
}
