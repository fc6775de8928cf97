//! The children of a join that a restart forgets.

use crate::engine::{Engine, JobState, MemberEnd, Scope};
use crate::error::Result;
use crate::options::QueueOpts;
use crate::store::Store;

/// Dead jobs per commit, as in a purge.
const PURGE_BATCH: usize = 100;

/// Dead children that the restart replaces. Requeuing one later would do its work twice, and under
/// `hold_on_dead` it would block its replacement.
#[derive(Default)]
pub(super) struct DeadChildren {
    queue: String,
    ids: Vec<i64>,
}

impl DeadChildren {
    /// Returns a fan-in's dead members, or `None` if any member is live.
    pub(super) async fn unless_any_live<E: Engine>(
        store: &Store<E>,
        id: i64,
    ) -> Result<Option<Self>> {
        let fan_in = match store.fan_in(id).await? {
            Some(fan_in) if !fan_in.is_over() => return Ok(None),
            Some(fan_in) if fan_in.dead + fan_in.expired > 0 => fan_in,
            _ => return Ok(Some(Self::default())),
        };
        let queue = store.queue(&fan_in.member_queue, QueueOpts::default())?;
        let mut dead = Self {
            queue: fan_in.member_queue,
            ids: Vec::new(),
        };
        let mut after = 0;
        loop {
            let children = store.ended_members(id, after, usize::MAX).await?;
            if children.is_empty() {
                return Ok(Some(dead));
            }
            for child in children {
                after = child.id;
                if matches!(child.end, MemberEnd::Dead | MemberEnd::Expired) {
                    match queue.workflow(child.id).get().await? {
                        Some(job) if job.state == JobState::Dead => dead.ids.push(job.id),
                        // A requeued child has left the fan-in, but is still doing its work.
                        Some(job) if !job.state.is_kept() => return Ok(None),
                        _ => {}
                    }
                }
            }
        }
    }

    /// Only logs a failure, because the caller must learn that the restart has committed.
    pub(super) async fn purge<E: Engine>(self, store: &Store<E>) {
        let queue = &*self.queue;
        for ids in self.ids.chunks(PURGE_BATCH) {
            let purge = async {
                store
                    .engine_if_open()?
                    .take_dead(Scope::AutoCommit, queue, ids)
                    .await
            };
            if let Err(error) = purge.await {
                let error = format!("{error:#}");
                tracing::warn!(
                    error,
                    queue,
                    "could not delete a restarted workflow's dead children"
                );
                return;
            }
        }
    }
}
