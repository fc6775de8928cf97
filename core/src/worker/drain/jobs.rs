//! Draining one queue.

use super::MAX_LOCK_RETRY_DELAY;
use super::locked::EmptyClaims;
use crate::engine::Engine;
use crate::error::Result;
use crate::worker::jobs::QueuePart;
use crate::worker::jobs::leases::Leases;
use crate::worker::part_status::PartStatus;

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
    ) -> Result<PartStatus> {
        let engine = leases.shared.store.engine_if_open()?;
        let name = &**self.queue.shared_name();
        let mut dead = None;
        let mut next = None;
        loop {
            let earlier = empty.get(name).copied().unwrap_or(0);
            for _ in 0..EMPTY_CLAIMS.saturating_sub(earlier).max(1) {
                if self.run_one_claim(leases).await? {
                    return Ok(PartStatus::Worked);
                }
                next = engine.next_ready(name).await?;
                if !self.may_have_ready_job(next).await? {
                    if next.is_none_or(|next| next > MAX_LOCK_RETRY_DELAY) {
                        empty.remove(name);
                    }
                    return Ok(PartStatus::Idle(next));
                }
                *empty.entry(name).or_default() += 1;
            }
            let counts = engine.count_jobs(&[name], i64::MAX).await?;
            let counted = counts.first().map(|counts| counts.dead);
            match std::mem::replace(&mut dead, counted) {
                before if before == counted => return Ok(PartStatus::Idle(next)),
                Some(_) => drop(empty.remove(name)),
                None => {}
            }
        }
    }
}
