//! Reads about a queue that give up quickly if the database does not answer.

use std::time::Duration;

use rustc_hash::FxHashSet;
use tokio::time::timeout;

use super::state::Key;
use super::tracker::Tracker;
use crate::engine::Engine;
use crate::engine::policy::Policy;
use crate::error::Result;
use crate::queue::Queue;
use crate::worker::catch_engine_panic;

/// Jobs wait for these reads, so an unresponsive database mustn't hold them for long.
const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn policy<E: Engine>(tracker: &Tracker<E>) -> Policy {
    let policy = read(tracker, async |queue| queue.policy().await);
    policy.await.unwrap_or_default()
}

/// Returns the ids of those jobs that have been cancelled, completed or have expired.
pub(super) async fn gone<E: Engine>(tracker: &Tracker<E>, jobs: &[Key]) -> Option<FxHashSet<i64>> {
    let ids = Vec::from_iter(jobs.iter().map(|key| key.id));
    let gone = read(tracker, async move |queue| {
        queue
            .engine_if_open()?
            .ended_jobs(queue.shared_name(), &ids)
            .await
    });
    gone.await.map(FxHashSet::from_iter)
}

/// Reads on the background thread, whose connection is free even if transactions hold the pool.
pub(super) async fn read<E, T, F>(
    tracker: &Tracker<E>,
    query: impl FnOnce(Queue<E>) -> F,
) -> Option<T>
where
    E: Engine,
    T: Send + 'static,
    F: Future<Output = Result<T>> + Send + 'static,
{
    let query = catch_engine_panic(query(tracker.queue.clone()));
    let query = async { timeout(TIMEOUT, query).await.ok()?.ok() };
    tracker.shared.background.run(query).await.ok()?
}
