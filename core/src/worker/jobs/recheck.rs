//! The rules of a queue, for jobs that have waited since their claim.
//!
//! A claim obeys the pause and the policy of its moment. A job that has waited for a slot or a turn starts only by a
//! recent reading of both, which all such jobs share.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::engine::policy::Policy;
use crate::engine::{Engine, Job};
use crate::error::Result;
use crate::queue::Queue;
use crate::tx::Tx;
use crate::worker::{Shared, caught};

/// Time for which a claim or a reading is trusted.
pub(super) const FRESH: Duration = Duration::from_millis(500);
/// Time limit for a read. Without an answer, the worker goes by what it knows.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Recheck<E: Engine> {
    queue: Queue<E>,
    /// Time of the last reading, and whether the queue was paused and limited.
    last: Mutex<Option<(Instant, (bool, bool))>>,
}

impl<E: Engine> Recheck<E> {
    pub(crate) fn new(queue: &Queue<E>) -> Self {
        let (queue, last) = (queue.clone(), Mutex::default());
        Self { queue, last }
    }

    /// Returns `false` if the queue is paused, or has got a limit or a rate that the job's claim did not pass.
    pub(crate) async fn allows(&self, job: &Job, claimed: Instant, shared: &Shared<E>) -> bool {
        let is_fresh = |at| shared.claims.now() - at < FRESH;
        if is_fresh(claimed) {
            return true;
        }
        let mut last = self.last.lock().await;
        if last.is_none_or(|(at, _)| !is_fresh(at)) {
            let queue = self.queue.clone();
            let rules =
                async move { Ok((queue.is_paused().await?, queue.policy().await?.is_limited())) };
            let rules = read(shared, rules).await;
            *last = Some((shared.claims.now(), rules));
        }
        last.is_none_or(|(_, (is_paused, is_limited))| {
            !is_paused && (job.is_limited || !is_limited)
        })
    }

    /// Does the same for a job that has waited for its transaction. It reads in that one, which may have the last connection.
    pub(crate) async fn allows_in(
        &self,
        tx: &mut Tx<E>,
        job: &Job,
        claimed: Instant,
        shared: &Shared<E>,
    ) -> Result<bool> {
        if shared.claims.now() - claimed < FRESH {
            return Ok(true);
        }
        let (queue, is_limited) = (self.queue.shared_name(), job.is_limited);
        tx.run(async |engine, scope| engine.may_start_in(scope, queue, is_limited).await)
            .await
    }

    /// Returns those of some jobs that are known to have ended or expired.
    pub(crate) async fn ended(&self, ids: Vec<i64>, shared: &Shared<E>) -> Vec<i64> {
        let queue = self.queue.clone();
        let ended = async move { queue.live()?.ended_jobs(queue.shared_name(), &ids).await };
        read(shared, ended).await
    }

    /// Returns the queue's policy, or the empty one if it cannot be read.
    pub(crate) async fn policy(&self, shared: &Shared<E>) -> Policy {
        let queue = self.queue.clone();
        read(shared, async move { queue.policy().await }).await
    }
}

/// Reads on the background runtime, where no transaction has taken the connection.
async fn read<E: Engine, T: Default + Send + 'static>(
    shared: &Shared<E>,
    read: impl Future<Output = Result<T>> + Send + 'static,
) -> T {
    let Ok(background) = shared.store.background().spawner() else {
        return T::default();
    };
    let read = background.run(Box::pin(async {
        timeout(READ_TIMEOUT, caught(read)).await.ok()?.ok()
    }));
    read.await.ok().flatten().unwrap_or_default()
}
