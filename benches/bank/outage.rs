//! Long freezes and partitions, and the check that the other clients keep working meanwhile.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use alkstore::JobState;

use crate::Result;
use crate::bank::Bank;
use crate::books::Kind;
use crate::client::{Config, pause};

/// Longer than a frozen client may keep its locks.
pub(crate) const MIN_OUTAGE: Duration = Duration::from_secs(30);
/// Leaves time to work off the backlog after the locks are released.
const MAX_OUTAGE: Duration = Duration::from_secs(90);

/// Waits until the clients have finished all jobs that were live at the start, and every consumer
/// has handled a later event. Returns what is left if they don't.
pub(crate) async fn wait_for_progress(config: &Config) -> Result<Vec<String>> {
    let begun = Instant::now();
    // This store only reads, so it does nothing to free the clients.
    let bank = Bank::open(config, 0).await?;
    let (mut jobs, streams) = (live_jobs(&bank).await?, bank.store.stats().await?.streams);
    let left = loop {
        pause(1000).await;
        let live = live_jobs(&bank).await?;
        jobs.retain(|job| live.contains(job));
        let mut left: Vec<_> = jobs.iter().map(|job| format!("job {job:?}")).collect();
        for stream in bank.store.stats().await?.streams {
            let earlier = streams.iter().find(|earlier| earlier.name == stream.name);
            let head = earlier.map_or(0, |earlier| earlier.head);
            let behind = stream.consumers.iter().filter(|one| one.offset <= head);
            left.extend(behind.map(|one| format!("consumer {}", one.name)));
        }
        if left.is_empty() || begun.elapsed() > MAX_OUTAGE {
            break left;
        }
    };
    let (left_over, seconds) = (left.len(), begun.elapsed().as_secs());
    println!("{left_over} jobs and consumers were waiting after {seconds} s of an outage");
    bank.store.close().await;
    Ok(left)
}

async fn live_jobs(bank: &Bank) -> Result<HashSet<(Kind, i64)>> {
    let mut jobs = HashSet::new();
    for kind in Kind::ALL {
        for state in [JobState::Waiting, JobState::Pending, JobState::Processing] {
            let page = bank.queue(kind)?.jobs(state, None, 1000).await?;
            jobs.extend(page.jobs.iter().map(|job| (kind, job.id)));
        }
    }
    Ok(jobs)
}
