//! Runs the operations of a workload in concurrent tasks, and measures the time.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Barrier};
use std::time::{Duration, Instant};

use futures::executor::block_on;
use peer_disk::Flushes;

use crate::arguments::Measurement;
use crate::pace::Pace;
use crate::prefill::Prefill;
use crate::{BATCH, CLAIM_BATCH, Caller, Outcome, Peer, Result, Workload};

/// Number of jobs or events that each task processes as a warm-up, in at least two calls. It
/// prepares statements and fills caches, as in a service that has run for a second.
const WARMUP: usize = 20;

/// Time limit of the warm-up, as a share of the measured time.
const WARMUP_SHARE: f64 = 0.3;

/// Number of events in the stream from which `read_since` reads.
const STREAM_LENGTH: usize = 10 * BATCH;

/// Time after which a run fails if claims return nothing although jobs are left.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs a workload, and returns the number of completed operations and their time. With a period,
/// each task begins a call that often, and the durations of all calls are returned.
pub(crate) async fn measure<P: Peer>(
    peer: &P,
    measurement: &Measurement,
    period: Option<Duration>,
) -> Result<Outcome> {
    let workload = measurement.workload;
    let operations = match workload {
        // Only whole batches, so that all calls cost the same.
        Workload::EnqueueBatch => measurement.operations.next_multiple_of(BATCH),
        _ => measurement.operations,
    };
    let mut callers = Vec::with_capacity(measurement.tasks);
    for number in 0..measurement.tasks {
        callers.push(peer.caller(number).await?);
    }
    let mut first = callers.first_mut().ok_or("there is no task")?;
    if workload == Workload::ReadSince {
        first.publish_batch(STREAM_LENGTH).await?;
    }
    enqueue_in_front(first, measurement).await?;
    let mut prefill = Prefill::new(measurement);
    let mut outcome = Outcome::new(0, Duration::ZERO);
    while outcome.operations < operations && outcome.time < measurement.time {
        let mut next = operations - outcome.operations;
        if workload.claims_jobs() {
            next = prefill.enqueue_chunk::<P>(first, next).await?;
            if next == 0 {
                break;
            }
        }
        if outcome.operations == 0 {
            let limit = measurement.time.mul_f64(WARMUP_SHARE);
            warm_up::<P>(workload, &mut callers, limit).await?;
        }
        let remaining = Remaining {
            operations: AtomicUsize::new(next),
            time: measurement.time.saturating_sub(outcome.time),
            period,
        };
        let flushes = Flushes::so_far();
        let run;
        (callers, run) = run_tasks::<P>(workload, callers, remaining).await?;
        outcome.operations += run.operations;
        outcome.time += run.time;
        outcome.flushes += flushes.since().count;
        outcome.calls.extend(run.calls);
        first = callers.first_mut().ok_or("there is no task")?;
    }
    prefill.annotate(outcome)
}

/// Runs [`Workload::EnqueueWithRow`], and checks that each counted transaction stored a row and a job.
pub(crate) async fn measure_with_rows<P: Peer>(
    peer: &P,
    measurement: &Measurement,
) -> Result<Outcome> {
    peer.create_rows().await?;
    let outcome = measure(peer, measurement, None).await?;
    let (rows, jobs) = (peer.count_rows().await?, peer.count_jobs().await?);
    let counted = outcome.operations;
    let with_warmup = counted + warmup_calls(measurement.workload) * measurement.tasks;
    if rows != jobs || !(counted..=with_warmup).contains(&usize::try_from(rows)?) {
        return Err(format!("{counted} transactions stored {rows} rows and {jobs} jobs").into());
    }
    Ok(outcome)
}

/// Enqueues the unclaimable jobs of a workload that has some.
pub(crate) async fn enqueue_in_front(
    caller: &mut impl Caller,
    measurement: &Measurement,
) -> Result<()> {
    match measurement.workload {
        Workload::ClaimWithInFront(reason) => {
            caller.enqueue_unclaimable(reason, measurement.behind).await
        }
        _ => Ok(()),
    }
}

/// Returns the number of jobs or events that one call processes. Calls of `read_since` count as
/// one.
pub(crate) fn jobs_per_call(workload: Workload) -> usize {
    match workload {
        Workload::EnqueueBatch => BATCH,
        Workload::ClaimBatchAck => CLAIM_BATCH,
        _ => 1,
    }
}

/// Returns the number of calls in the warm-up of each task.
pub(crate) fn warmup_calls(workload: Workload) -> usize {
    (WARMUP / jobs_per_call(workload)).max(2)
}

/// Runs the operation a few times with each caller, until the time limit.
async fn warm_up<P: Peer>(
    workload: Workload,
    callers: &mut [P::Caller],
    limit: Duration,
) -> Result<()> {
    let start = Instant::now();
    for number in 0..warmup_calls(workload) {
        for caller in &mut *callers {
            if number > 0 && start.elapsed() > limit {
                return Ok(());
            }
            call(workload, caller, jobs_per_call(workload)).await?;
        }
    }
    Ok(())
}

/// Operations and time that remain, for all tasks together.
struct Remaining {
    operations: AtomicUsize,
    time: Duration,
    /// Time from the beginning of a task's call to that of its next one.
    period: Option<Duration>,
}

/// Runs all tasks until no operations or no time remain. Returns the callers and the outcome.
async fn run_tasks<P: Peer>(
    workload: Workload,
    callers: Vec<P::Caller>,
    remaining: Remaining,
) -> Result<(Vec<P::Caller>, Outcome)> {
    let remaining = Arc::new(remaining);
    let mut returned = Vec::with_capacity(callers.len());
    let mut total = Outcome::new(0, Duration::ZERO);
    if !P::IS_BLOCKING {
        let start = Instant::now();
        let running: Vec<_> = callers
            .into_iter()
            .map(|caller| {
                let remaining = remaining.clone();
                tokio::spawn(async move { run_task(workload, caller, &remaining).await })
            })
            .collect();
        for task in running {
            let (caller, done, calls) = task.await??;
            returned.push(caller);
            total.operations += done;
            total.calls.extend(calls);
        }
        total.time = start.elapsed();
        return Ok((returned, total));
    }
    let ready = Arc::new(Barrier::new(callers.len()));
    let handle = tokio::runtime::Handle::current();
    let threads: Vec<_> = callers
        .into_iter()
        .map(|caller| {
            let (remaining, ready, handle) = (remaining.clone(), ready.clone(), handle.clone());
            std::thread::spawn(move || {
                let _guard = handle.enter();
                ready.wait();
                // Each thread reads the clock itself: with few processors, a short run can end
                // before the spawning thread runs again.
                let start = Instant::now();
                let done = block_on(run_task(workload, caller, &remaining));
                done.map(|done| (done, start, Instant::now()))
            })
        })
        .collect();
    let mut times = Vec::with_capacity(threads.len());
    for thread in threads {
        let joined = thread.join().map_err(|_| "a task panicked")??;
        let ((caller, done, calls), start, end) = joined;
        returned.push(caller);
        total.operations += done;
        total.calls.extend(calls);
        times.push((start, end));
    }
    let start = times.iter().map(|(start, _)| *start).min();
    let end = times.iter().map(|(_, end)| *end).max();
    let (start, end) = start.zip(end).ok_or("there is no task")?;
    total.time = end - start;
    Ok((returned, total))
}

/// Runs one task until no operations or no time remain. Returns the caller, the number of completed
/// operations, and with a period the durations of the calls.
async fn run_task<C: Caller>(
    workload: Workload,
    mut caller: C,
    remaining: &Remaining,
) -> Result<(C, usize, Vec<Duration>)> {
    let size = jobs_per_call(workload);
    let start = Instant::now();
    let (mut done, mut calls) = (0, Vec::new());
    let mut pace = remaining.period.map(Pace::new);
    while start.elapsed() < remaining.time {
        let order = Ordering::Relaxed;
        let taken = remaining.operations.fetch_update(order, order, |left| {
            (left > 0).then(|| left.saturating_sub(size))
        });
        let Ok(before) = taken else {
            break;
        };
        let begun = match &mut pace {
            Some(pace) => Some(pace.next_call().await),
            None => None,
        };
        let mut wanted = before.min(size);
        let mut last_success = Instant::now();
        // A claim can return fewer jobs than are ready, because of concurrent claims.
        while wanted > 0 {
            let processed = call(workload, &mut caller, wanted).await?;
            done += processed;
            wanted -= processed.min(wanted);
            if processed > 0 {
                last_success = Instant::now();
            } else if start.elapsed() > remaining.time {
                // The missing jobs, which other tasks may have claimed, count as not done.
                break;
            } else if last_success.elapsed() > CLAIM_TIMEOUT {
                return Err("claims return no job, although some are left".into());
            }
        }
        calls.extend(begun.map(|begun| begun.elapsed()));
    }
    Ok((caller, done, calls))
}

/// Calls the operation once, for up to `wanted` jobs, and returns the number of processed ones.
async fn call(workload: Workload, caller: &mut impl Caller, wanted: usize) -> Result<usize> {
    match workload {
        Workload::Enqueue => caller.enqueue().await.map(|()| 1),
        Workload::EnqueueBatch => caller.enqueue_batch(BATCH).await.map(|()| BATCH),
        Workload::EnqueueWithRow => caller.enqueue_with_row().await.map(|()| 1),
        Workload::ClaimAck | Workload::ClaimWithReadyBehind | Workload::ClaimWithInFront(_) => {
            caller.claim_ack().await.map(usize::from)
        }
        Workload::ClaimBatchAck => caller.claim_batch_ack(wanted).await,
        Workload::Publish => caller.publish().await.map(|()| 1),
        Workload::ReadSince => {
            let events = caller.read_since(STREAM_LENGTH / 2, BATCH).await?;
            if events == BATCH {
                Ok(1)
            } else {
                Err(format!("a read returned {events} events instead of {BATCH}").into())
            }
        }
        _ => Err(format!("the workload {workload} has no operation").into()),
    }
}
