//! Returning jobs to the queue without using an attempt.

use std::iter::zip;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::{join_all, join3};
use tokio::time::{Instant, timeout_at};

use super::cut_off::release_cut_off;
use crate::background::cleanup::Cleanup;
use crate::engine::{Engine, Outcome, Scope, locked, only};
use crate::error::{Error, Result};
use crate::outlined::outlined;
use crate::worker::catch_engine_panic;
use crate::worker::jobs::claimed::{ClaimedJob, Verdict};
use crate::worker::jobs::completer;
use crate::worker::jobs::leases::Leases;
use crate::worker::jobs::state::Release;
use crate::worker::jobs::tracker::{State, Tracker};
use crate::worker::summary::End;

/// How long the last step of shutdown waits for the database. After that, the leases just expire.
pub(crate) const FINAL_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// When the last step of shutdown gives up. All queues share it, because they share the connections.
pub(super) struct Deadline {
    at: Mutex<Instant>,
    /// Makes `Store::close` wait as long, in case the caller has dropped the worker's future.
    cleanup: Cleanup,
}

impl Deadline {
    fn new(cleanup: Cleanup) -> Self {
        let at = Mutex::new(Instant::now() + FINAL_RELEASE_TIMEOUT);
        Self { at, cleanup }
    }

    pub(super) fn restart(&self) {
        *locked(&self.at) = Instant::now() + FINAL_RELEASE_TIMEOUT;
        self.cleanup.prolong(FINAL_RELEASE_TIMEOUT);
    }

    pub(super) async fn limit(&self, write: impl Future<Output = Result<()>>) -> Result<()> {
        let mut write = pin!(write);
        loop {
            let at = *locked(&self.at);
            match timeout_at(at, &mut write).await {
                Ok(result) => return result,
                Err(_) if *locked(&self.at) > at => {}
                Err(elapsed) => return Err(Error::transient("releasing jobs", elapsed)),
            }
        }
    }
}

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
    let deadline = &Deadline::new(shared.store.background().cleanups().prepare());
    shared.reporter.flush(&shared.store).await;
    let trackers = leases.trackers();
    let mut leftovers = Vec::new();
    for tracker in &trackers {
        let all = tracker.update(State::take_all);
        let (in_steps, others): (Vec<_>, _) =
            (all.unfinished.into_iter()).partition(|job| job.unrecorded_steps().is_some());
        leftovers.push((in_steps, tracker, all.succeeded, others));
    }
    let queues = leftovers
        .iter()
        .filter(|(in_steps, ..)| !in_steps.is_empty())
        .count();
    let mut writes = Vec::new();
    for (in_steps, tracker, succeeded, others) in leftovers {
        writes.push(join3(
            settle_by(deadline, tracker, succeeded, End::Done),
            settle_by(deadline, tracker, others, End::Released),
            outlined(release_cut_off(deadline, tracker, in_steps, queues)),
        ));
    }
    join_all(writes).await;
}

pub(super) async fn settle_by<E: Engine>(
    deadline: &Deadline,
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
    if let Err(error) = deadline.limit(write).await {
        abandon(tracker, &jobs, end, &error);
    }
}

pub(super) fn abandon<E: Engine>(
    tracker: &Tracker<E>,
    jobs: &[Arc<ClaimedJob>],
    end: End,
    error: &Error,
) {
    tracing::warn!(
        error = %format_args!("{error:#}"),
        claims = jobs.len(),
        "could not release jobs during shutdown; their leases will expire"
    );
    for job in jobs {
        tracker.report(job, end, Err(error));
    }
}

/// Writes the unlocked jobs together, then waits for each locked one. Jobs are removed from
/// `jobs` as they are reported.
async fn settle<E: Engine>(
    tracker: &Tracker<E>,
    jobs: &mut Vec<Arc<ClaimedJob>>,
    end: End,
) -> Result<()> {
    settle_unlocked(tracker, jobs, end).await?;
    while let Some(job) = jobs.last() {
        let engine = tracker.shared.store.engine_if_open()?;
        let settlement = [job.settlement(outcome_of(end))];
        let written = only(engine.settle_claims(Scope::AutoCommit, &settlement).await?)?;
        tracker.report(job, end, Ok(written));
        jobs.pop();
    }
    Ok(())
}

pub(super) async fn settle_unlocked<E: Engine>(
    tracker: &Tracker<E>,
    jobs: &mut Vec<Arc<ClaimedJob>>,
    end: End,
) -> Result<()> {
    let engine = tracker.shared.store.engine_if_open()?;
    let settlements = Vec::from_iter(jobs.iter().map(|job| job.settlement(outcome_of(end))));
    let results = engine.try_settle_claims(&settlements).await?;
    for (job, written) in zip(std::mem::take(jobs), results) {
        match written {
            Some(written) => tracker.report(&job, end, Ok(written)),
            None => jobs.push(job),
        }
    }
    Ok(())
}

fn outcome_of(end: End) -> Outcome<'static> {
    match end {
        End::Done => Outcome::Done,
        _ => Outcome::Release { delay: 0 },
    }
}
