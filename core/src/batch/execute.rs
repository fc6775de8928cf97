//! Executing a batch and delivering its results.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{oneshot, watch};

use super::deadline_after;
use super::host::{Instant, background_runtime, sleep};
use super::lanes::{Call, Flush, LaneGuard, Lanes, Outcome, fail_calls};
use crate::background::cleanup::{CLEANUP_TIMEOUT, Cleanup};
use crate::engine::{
    Backoff, Batch, BatchError, Batches, Calls, ClaimProof, Job, PendingFlush, Results, Write,
    Written,
};
use crate::error::{Error, Result};

/// How many times to try releasing a dropped call's jobs before leaving their leases to expire.
const RELEASE_ATTEMPTS: u32 = 12;
/// Bounds of the backoff between those attempts.
const MIN_RELEASE_DELAY: Duration = Duration::from_millis(50);
const MAX_RELEASE_DELAY: Duration = Duration::from_secs(5);

/// The calls of a batch.
#[derive(Debug)]
struct BatchCalls {
    lane: u64,
    /// The lane to take the calls from. `None` once they have been selected.
    source_lane: Option<Arc<LaneGuard>>,
    calls: Vec<Call>,
    has_begun: bool,
    /// One for each call, if they must wait for a flush.
    flushes: Vec<Flush>,
}

impl Calls for BatchCalls {
    fn begin(&mut self, can_share: &dyn Fn(&Write<'_>, &Write<'_>) -> bool) {
        if let Some(guard) = self.source_lane.take() {
            self.calls = guard.dequeue_batch(can_share);
        }
        // Skip dropped callers only the first time. After that the engine may have seen the writes,
        // and its results are matched to the calls by position.
        if !self.has_begun {
            self.has_begun = true;
            self.calls.retain(|call| !call.outcome.is_closed());
        }
    }

    fn writes(&self) -> Vec<Write<'_>> {
        let writes = self.calls.iter().flat_map(|call| &call.writes);
        writes.map(|write| write.borrow()).collect()
    }

    fn deadline(&self) -> Option<std::time::Instant> {
        let deadlines = self.calls.iter().map(|call| call.deadline);
        deadlines.max().map(Instant::into_std)
    }

    fn lane(&self) -> u64 {
        self.lane
    }

    fn await_flush(&mut self) -> PendingFlush {
        let senders;
        (senders, self.flushes) = self.calls.iter().map(|_| oneshot::channel()).unzip();
        PendingFlush(senders)
    }
}

/// Runs the waiting calls of a lane, or just `single_call`, and sends their outcomes.
pub(super) async fn run_batch<E: Batches>(engine: E, guard: LaneGuard, single_call: Option<Call>) {
    let guard = Arc::new(guard);
    let mut batch = BatchCalls {
        lane: guard.key.lane,
        source_lane: single_call.is_none().then(|| Arc::clone(&guard)),
        calls: Vec::from_iter(single_call),
        has_begun: false,
        flushes: Vec::new(),
    };
    let result = engine.write_batch(Batch::new(&mut batch)).await;
    let calls = batch.calls;
    match result {
        Ok(written) => {
            guard.unblock();
            // Hold the calls' cleanups until the release has registered its own. Otherwise the
            // store could close in between and leave the jobs leased.
            let _cleanups = Vec::from_iter(calls.iter().filter_map(|call| call.cleanup.clone()));
            let undelivered = deliver(calls, written, batch.flushes);
            release_undelivered(&guard.lanes, &engine, undelivered);
        }
        // Keep the guard while backing off, so that a waiting call doesn't retry at once.
        Err(BatchError::Blocked(reason)) => sleep(guard.requeue_blocked(calls, reason)).await,
        // The engine failed before selecting any calls, so the error applies to the whole lane.
        Err(error) if batch.source_lane.is_some() => {
            fail_calls(guard.take_all(), &into_error(error))
        }
        Err(BatchError::Failed(error)) => fail_calls(calls, &error),
        Err(BatchError::Refused(error)) if calls.len() == 1 => fail_calls(calls, &error),
        // One call may be at fault. Running each alone keeps it from failing or delaying the rest.
        Err(BatchError::Refused(_) | BatchError::Contended(_)) => {
            for call in calls {
                call.outcome.send(Outcome::RunAlone).ok();
            }
        }
    }
}

/// Runs the writes of one call as a batch of their own, outside of the lanes.
pub(crate) async fn write_alone<E: Batches>(
    lanes: &Lanes,
    engine: &E,
    writes: &[Write<'_>],
) -> Result<Results<Written>> {
    let call = Call {
        writes: writes.iter().map(|write| (*write).into()).collect(),
        bytes: 0,
        deadline: deadline_after(engine.batching().timeout),
        outcome: oneshot::channel().0,
        cleanup: None,
    };
    let mut batch = BatchCalls {
        lane: writes.first().map_or(0, |first| first.lane(engine)),
        source_lane: None,
        calls: vec![call],
        // The call has no receiver, so `begin` would otherwise discard it as dropped.
        has_begun: true,
        flushes: Vec::new(),
    };
    let written = engine.write_batch(Batch::new(&mut batch)).await;
    let written = written.map_err(into_error)?.into();
    match batch.flushes.pop() {
        Some(flush) => flushed(lanes, engine, written, flush).await,
        None => Ok(written),
    }
}

/// Returns a call's results once they are on disk. If dropped before that, it releases the call's jobs.
pub(super) async fn flushed<E: Batches>(
    lanes: &Lanes,
    engine: &E,
    written: Results<Written>,
    flush: Flush,
) -> Result<Results<Written>> {
    let mut unread = Unread {
        lanes,
        engine,
        written,
    };
    let result = flush.await;
    // After a failed flush, a release couldn't be written either.
    let written = std::mem::take(&mut unread.written);
    let abandoned = |error| Error::database("the write may not be on disk", error);
    result.map_err(abandoned)?.map(|()| written)
}

/// Results whose jobs are released on drop.
struct Unread<'u, E: Batches> {
    lanes: &'u Lanes,
    engine: &'u E,
    written: Results<Written>,
}

impl<E: Batches> Drop for Unread<'_, E> {
    fn drop(&mut self) {
        let outcome = Outcome::Done(Ok(std::mem::take(&mut self.written)));
        release_undelivered(self.lanes, self.engine, [outcome]);
    }
}

fn into_error(error: BatchError) -> Error {
    match error {
        BatchError::Refused(error)
        | BatchError::Contended(error)
        | BatchError::Blocked(error)
        | BatchError::Failed(error) => error,
    }
}

/// Sends each call its results. Returns the outcomes whose callers have been dropped.
fn deliver(calls: Vec<Call>, written: Vec<Written>, flushes: Vec<Flush>) -> Vec<Outcome> {
    if written.len() != calls.iter().map(|call| call.writes.len()).sum::<usize>() {
        fail_calls(
            calls,
            &Error::database("the engine broke its contract", "a result is missing"),
        );
        return Vec::new();
    }
    let (mut written, mut flushes) = (written.into_iter(), flushes.into_iter());
    let send = |call: Call| {
        let own = written.by_ref().take(call.writes.len()).collect();
        let outcome = match flushes.next() {
            Some(flush) => Outcome::Flushing(own, flush),
            None => Outcome::Done(Ok(own)),
        };
        call.outcome.send(outcome).err()
    };
    calls.into_iter().filter_map(send).collect()
}

/// Releases, in the background, any claimed jobs in outcomes that no caller will read.
pub(super) fn release_undelivered<E: Batches>(
    lanes: &Lanes,
    engine: &E,
    outcomes: impl IntoIterator<Item = Outcome>,
) {
    let mut jobs = Vec::new();
    for outcome in outcomes {
        let (Outcome::Done(Ok(written)) | Outcome::Flushing(written, _)) = outcome else {
            continue;
        };
        for written in written {
            if let Written::Claimed(claimed) = written {
                jobs.extend(claimed);
            }
        }
    }
    release_in_background(lanes, engine, jobs);
}

#[inline(never)]
pub(crate) fn release_in_background<E: Batches>(lanes: &Lanes, engine: &E, jobs: Vec<Job>) {
    if !jobs.is_empty()
        && let Ok(background) = background_runtime(&lanes.background)
    {
        let cleanup = lanes.background.cleanups().prepare();
        cleanup.begin(CLEANUP_TIMEOUT);
        let guards = (cleanup, lanes.releases.subscribe());
        background.poll_or_spawn(release(engine.clone(), jobs, guards));
    }
}

async fn release<E: Batches>(
    engine: E,
    mut jobs: Vec<Job>,
    _guards: (Cleanup, watch::Receiver<()>),
) {
    let claims = jobs.iter_mut().map(|job| {
        job.keep_stamp_if_checked(&engine);
        ClaimProof::of(job).claim_id(&job.queue, job.id)
    });
    let claims: Vec<_> = claims.collect();
    let mut backoff = Backoff::new(MIN_RELEASE_DELAY, MAX_RELEASE_DELAY);
    for attempt in 1.. {
        match engine.release_claims(&claims).await {
            Ok(()) => return,
            Err(error) if error.is_transient() && attempt < RELEASE_ATTEMPTS => {
                sleep(backoff.pause()).await
            }
            Err(error) => {
                let claims = claims.len();
                tracing::warn!(error = %format_args!("{error:#}"), claims, "failed to release jobs that were claimed for a dropped call");
                return;
            }
        }
    }
}
