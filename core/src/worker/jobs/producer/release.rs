//! Returning jobs to the queue without using an attempt.

use std::iter::zip;
use std::sync::Arc;
use std::time::Duration;

use futures::channel::mpsc;
use futures::future::{join, join_all, join3};
use futures::{FutureExt as _, StreamExt as _, stream};
use tokio::time::{Instant, timeout_at};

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
    let writes = trackers.iter().map(|tracker| {
        let leftovers = tracker.update(State::take_all);
        let (in_steps, others) =
            (leftovers.unfinished.into_iter()).partition(|job| job.cut_off.get().is_some());
        join3(
            settle_by(deadline, tracker, leftovers.succeeded, End::Done),
            settle_by(deadline, tracker, others, End::Released),
            outlined(release_cut_off(deadline, tracker, in_steps)),
        )
    });
    join_all(Vec::from_iter(writes)).await;
}

/// Records which steps the dropped handlers were in, and releases each job once its own record is stored.
async fn release_cut_off<E: Engine>(
    deadline: Instant,
    tracker: &Tracker<E>,
    jobs: Vec<Arc<ClaimedJob>>,
) {
    let batch_size = jobs.len().max(1);
    // A channel keeps the saves running during a release, which may need one of their connections.
    let (recorded, to_release) = mpsc::unbounded();
    let save_all = async move {
        let mut saves = Vec::new();
        for job in jobs {
            let save = async move {
                let saved = by_deadline(deadline, save_cut_off_steps(tracker, &job)).await;
                (job, saved)
            };
            saves.push(save.boxed());
        }
        let mut saves = stream::iter(saves)
            .buffer_unordered(CONCURRENT_WRITES)
            .boxed();
        let (mut unrecorded, mut first_error) = (Vec::new(), None);
        while let Some((job, saved)) = saves.next().await {
            match saved {
                Ok(()) => drop(recorded.unbounded_send(job)),
                Err(error) => {
                    first_error.get_or_insert(error);
                    unrecorded.push(job);
                }
            }
        }
        if let Some(error) = first_error {
            abandon(tracker, &unrecorded, End::Released, &error);
        }
    };
    let release_all = async {
        let mut batches = to_release.ready_chunks(batch_size);
        let mut rest = Vec::new();
        while let Some(mut jobs) = batches.next().await {
            // Waiting for a locked job would hold up the later batches, so it gets another try at the end.
            let release = catch_engine_panic(settle_unlocked(tracker, &mut jobs, End::Released));
            by_deadline(deadline, release).await.ok();
            rest.append(&mut jobs);
        }
        settle_by(deadline, tracker, rest, End::Released).await;
    };
    join(save_all, release_all).await;
}

async fn save_cut_off_steps<E: Engine>(tracker: &Tracker<E>, job: &ClaimedJob) -> Result<()> {
    let Some(list) = job.cut_off.get() else {
        return Ok(());
    };
    let (store, run_id) = (&tracker.shared.store, job.job.run_or_own_id());
    let save = || catch_engine_panic(store.save_unfinished(job.claim_id(), run_id, list));
    // As in `settle_by`, a second try gets another connection.
    match save().await {
        Err(error) if error.is_transient() => save().await,
        result => result,
    }
    .map(drop)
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
    if let Err(error) = by_deadline(deadline, write).await {
        abandon(tracker, &jobs, end, &error);
    }
}

async fn by_deadline(deadline: Instant, write: impl Future<Output = Result<()>>) -> Result<()> {
    timeout_at(deadline, write)
        .await
        .unwrap_or_else(|elapsed| Err(Error::transient("releasing jobs", elapsed)))
}

fn abandon<E: Engine>(tracker: &Tracker<E>, jobs: &[Arc<ClaimedJob>], end: End, error: &Error) {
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

async fn settle_unlocked<E: Engine>(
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
