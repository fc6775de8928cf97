//! Heartbeats for jobs that the worker does not know yet.
//!
//! A claim runs on the application's runtime. If a handler blocks that while the answer is on its way, the
//! jobs are claimed and nothing extends their leases. So the background runtime watches that a claim is
//! polled. If not, it finds the jobs by the name of the worker, and keeps them until the claim continues.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::claims::HeldClaim;
use crate::engine::{Backoff, Engine, JobList, locked};
use crate::error::Result;
use crate::stop::StopToken;
use crate::worker::{Shared, caught};

/// Interval at which a claim shows that it is polled.
const TICK: Duration = Duration::from_millis(100);

/// Time without a poll after which its jobs are searched, well within the shortest lease.
const STALLED: Duration = Duration::from_millis(250);

/// Longest pause between two searches.
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// Number of claimed jobs that are read at once.
const PAGE: i64 = 100;

/// The claim of a queue that is on its way.
#[derive(Debug, Default)]
pub(crate) struct ClaimWatch {
    /// Time of its last poll.
    polled: Mutex<Option<Instant>>,
    begun: Notify,
}

impl ClaimWatch {
    pub(crate) fn is_running(&self) -> bool {
        locked(&self.polled).is_some()
    }

    /// Runs a claim under watch.
    pub(crate) async fn run<E: Engine, T>(
        &self,
        shared: &Shared<E>,
        claim: impl Future<Output = T>,
    ) -> T {
        let mut claim = pin!(claim);
        loop {
            *locked(&self.polled) = Some(shared.claims.now());
            self.begun.notify_one();
            if let Ok(claimed) = timeout(TICK, &mut claim).await {
                *locked(&self.polled) = None;
                return claimed;
            }
        }
    }

    /// Watches the claims of a queue, on the background runtime. Never returns.
    pub(crate) async fn watch<E: Engine>(self: Arc<Self>, shared: Arc<Shared<E>>, queue: Arc<str>) {
        loop {
            self.begun.notified().await;
            let polled = *locked(&self.polled);
            let is_stalled = || polled.is_some() && polled == *locked(&self.polled);
            sleep(STALLED).await;
            let (mut found, mut pauses) = (Vec::new(), Backoff::new(STALLED, MAX_PAUSE));
            // The claim may commit after the first search.
            while is_stalled() {
                caught(find(&shared, &queue, &mut found)).await.ok();
                let next = Instant::now() + pauses.pause();
                while Instant::now() < next && is_stalled() {
                    sleep(TICK).await;
                }
            }
            found.into_iter().for_each(HeldClaim::forget);
        }
    }
}

/// Holds the claims of the worker in a queue that it does not hold yet.
async fn find<E: Engine>(
    shared: &Shared<E>,
    queue: &Arc<str>,
    found: &mut Vec<HeldClaim<E>>,
) -> Result<()> {
    let mut after = JobList::START;
    loop {
        let jobs = shared
            .store
            .live()?
            .list_jobs(queue, JobList::Processing, after, PAGE)
            .await?;
        for job in &jobs {
            if job.worker_id.as_ref() == Some(&shared.worker) && !shared.claims.has(job) {
                found.push(
                    shared
                        .claims
                        .hold(queue, job, Instant::now(), StopToken::new()),
                );
                shared.claims.check_now(queue);
            }
        }
        match jobs.last() {
            Some(last) => after = JobList::Processing.position(last),
            None => return Ok(()),
        }
    }
}
