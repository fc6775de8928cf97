//! Returning jobs to the queue without using an attempt.

use std::iter::zip;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, timeout_at};

use crate::engine::{Engine, Outcome, Scope, locked, only};
use crate::error::{Error, Result};
use crate::worker::catch_engine_panic;
use crate::worker::jobs::claimed::{ClaimedJob, Verdict};
use crate::worker::jobs::completer;
use crate::worker::jobs::leases::Leases;
use crate::worker::jobs::state::Release;
use crate::worker::jobs::tracker::{State, Tracker};
use crate::worker::summary::End;

/// How long the last step of shutdown waits for the database. After that, the leases just expire.
pub(crate) const FINAL_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// How many workflows record their unfinished steps at a time. Enough for SQLite's commits to share flushes.
const CONCURRENT_WRITES: usize = 64;

/// Releases the jobs that the state has decided not to start, whatever the reason. Never returns.
pub(super) async fn release_unstarted<E: Engine>(tracker: &Tracker<E>) {
    loop {
        let releases = tracker.wait_for(State::take_releases).await;
        let mut settlements = Vec::new();
        for Release { job, delay_s } in &releases {
            // The release may have to wait for a transaction that needs this permit.
            locked(&job.permit).take();
            locked(&job.shared_slot).take();
            settlements.push(job.settlement(Outcome::Release { delay: *delay_s }));
        }
        let results = completer::try_write(tracker, &settlements).await;
        for (Release { job, delay_s }, written) in zip(releases, results) {
            match written {
                Some(written) => tracker.remove(&job, End::Released, Ok(written)),
                None => tracker.write_alone(job, Verdict::Released { delay_s }),
            }
        }
        tracker.update(State::releases_sent);
    }
}

/// The last step of shutdown: acks the remaining jobs that succeeded, and releases all others.
///
/// This waits until every queue and consumer has stopped, because on SQLite any of their
/// transactions blocks these writes.
pub(crate) async fn settle_leftovers<E: Engine>(leases: &Leases<E>) {
    let shared = &leases.shared;
    let deadline = Instant::now() + FINAL_RELEASE_TIMEOUT;
    shared.reporter.flush(&shared.store).await;
    let trackers = leases.trackers();
    let writes = trackers.iter().flat_map(|tracker| {
        let leftovers = tracker.update(State::take_all);
        let (in_steps, others) =
            (leftovers.unfinished.into_iter()).partition(|job| job.cut_off.get().is_some());
        [
            settle_by(deadline, tracker, leftovers.succeeded, End::Done),
            settle_by(deadline, tracker, others, End::Released),
            settle_by(deadline, tracker, in_steps, End::Released),
        ]
    });
    join_all(Vec::from_iter(writes)).await;
}

async fn settle_by<E: Engine>(
    deadline: Instant,
    tracker: &Tracker<E>,
    mut jobs: Vec<Arc<ClaimedJob>>,
    end: End,
) {
    if jobs.is_empty() {
        return;
    }
    let write = async {
        match catch_engine_panic(settle(tracker, &mut jobs, end)).await {
            // A pooled connection may have died unnoticed, so a second try often works.
            Err(error) if error.is_transient() => {
                catch_engine_panic(settle(tracker, &mut jobs, end)).await
            }
            result => result,
        }
    };
    let result = timeout_at(deadline, write)
        .await
        .unwrap_or_else(|elapsed| Err(Error::transient("releasing jobs", elapsed)));
    if let Err(error) = result {
        tracing::warn!(
            error = %format_args!("{error:#}"),
            claims = jobs.len(),
            "could not release jobs during shutdown; their leases will expire"
        );
        for job in jobs {
            tracker.report(&job, end, Err(&error));
        }
    }
}

/// Stores which steps the dropped handlers were in. One failure doesn't stop the other writes.
async fn save_cut_off_steps<E: Engine>(
    tracker: &Tracker<E>,
    jobs: &[Arc<ClaimedJob>],
) -> Result<()> {
    let store = &tracker.shared.store;
    let saves = Vec::from_iter(jobs.iter().filter_map(|job| {
        let (list, run_id) = (job.cut_off.get()?, job.job.run_or_own_id());
        Some(store.save_unfinished(job.claim_id(), run_id, list).boxed())
    }));
    let saves = futures::stream::iter(saves).buffer_unordered(CONCURRENT_WRITES);
    let results: Vec<_> = saves.collect().boxed().await;
    results.into_iter().try_for_each(|saved| saved.map(drop))
}

/// Writes the unlocked jobs together, then waits for each locked one. Jobs are removed from
/// `jobs` as they are reported.
async fn settle<E: Engine>(
    tracker: &Tracker<E>,
    jobs: &mut Vec<Arc<ClaimedJob>>,
    end: End,
) -> Result<()> {
    let engine = tracker.shared.store.engine_if_open()?;
    let outcome = if end == End::Done {
        Outcome::Done
    } else {
        save_cut_off_steps(tracker, jobs).await?;
        Outcome::Release { delay: 0 }
    };
    let settlements = Vec::from_iter(jobs.iter().map(|job| job.settlement(outcome)));
    let results = engine.try_settle_claims(&settlements).await?;
    for (job, written) in zip(std::mem::take(jobs), results) {
        match written {
            Some(written) => tracker.report(&job, end, Ok(written)),
            None => jobs.push(job),
        }
    }
    while let Some(job) = jobs.last() {
        let settlement = [job.settlement(outcome)];
        let written = only(engine.settle_claims(Scope::AutoCommit, &settlement).await?)?;
        tracker.report(job, end, Ok(written));
        jobs.pop();
    }
    Ok(())
}
