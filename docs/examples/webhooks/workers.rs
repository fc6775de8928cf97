//! The background work of the service.

use std::time::Duration;

use alkstore::worker::{Attempt, Failure, Outcome, Received};
use alkstore::{BoxedEngine, MINUTE, SECOND, Tx};

use crate::ingest::Work;
use crate::run::{ACKS, EVENTS, JOBS, Service, TICKS};
use crate::{BoxError, business};

/// Simulates a crashed worker, then runs the real one until shutdown.
pub(crate) async fn work(service: Service) -> Result<(), BoxError> {
    abandon_job(&service).await?;
    let store = &service.store;
    let ticks = store.queue_of(TICKS);
    ticks.job(&()).every("tick", SECOND).await?;
    let events = store.stream_of(EVENTS);
    let worker = store
        .worker("webhooks", service.clone())
        .handle_tx(store.queue_of(JOBS).slots(4), handle)
        .handle_tx(ticks.slots(1), tick)
        .handle_tx(events.consumer("audit").per_commit(50), audit)
        .handle(store.queue_of(ACKS).slots(4), send)
        .sweep(MINUTE);
    let summary = worker.run(service.stop).await?;
    service.counters.retried(summary.retried);
    Ok(())
}

/// Claims a job and never completes it, as if the process had crashed. The job is retried when its
/// lease expires.
async fn abandon_job(service: &Service) -> Result<(), BoxError> {
    let (jobs, counters) = (service.store.queue_of(JOBS), &service.counters);
    let mut wakes = jobs.listen().await?;
    while jobs.claim_one("crashed worker").await?.is_none() && !counters.is_ingested() {
        wakes.recv_timeout(Duration::from_millis(200)).await?;
    }
    Ok(())
}

/// Handles a delivery's job. Some attempts fail on purpose, to demonstrate retries and dead jobs.
async fn handle(
    tx: &mut Tx<BoxedEngine>,
    attempt: Attempt<Service>,
    work: Work,
) -> Result<Outcome, Failure> {
    if attempt.attempts > 1 && attempt.last_error.is_none() {
        // A retry with no recorded error means that the previous attempt's lease expired.
        attempt.state.counters.reclaimed(1);
    }
    let hash = hash(&work.delivery);
    if hash.is_multiple_of(50) {
        // Fail every attempt, so that the job ends up dead.
        return Ok(retry_at_once("this delivery always fails"));
    }
    if hash.is_multiple_of(7) && attempt.attempts == 1 {
        return Ok(retry_at_once("the first attempt fails"));
    }
    business::insert_handled(tx, &work.delivery, attempt.attempts).await?;
    Ok(Outcome::Done)
}

/// Fails an attempt like an error, but skips the backoff to keep the demo quick.
fn retry_at_once(error: &str) -> Outcome {
    let (after, error) = (Duration::ZERO, error.to_owned());
    Outcome::Retry { after, error }
}

/// A deterministic hash, so that the same deliveries fail every time.
fn hash(delivery: &str) -> u32 {
    delivery.bytes().fold(1, |hash: u32, byte| {
        hash.wrapping_mul(31).wrapping_add(byte.into())
    })
}

/// Records an event exactly once, however many processes are running.
async fn audit(
    tx: &mut Tx<BoxedEngine>,
    event: Received<Service>,
    work: Work,
) -> Result<(), Failure> {
    business::insert_seen(tx, event.offset, &work.delivery).await?;
    Ok(())
}

/// Delivers an outbox message. A table stands in for the external receiver.
async fn send(message: Attempt<Service>, work: Work) -> Result<(), Failure> {
    business::insert_sent(&message.state.store, &work.delivery).await?;
    Ok(())
}

/// Runs a scheduled job.
async fn tick(tx: &mut Tx<BoxedEngine>, attempt: Attempt<Service>, (): ()) -> Result<(), Failure> {
    business::insert_fired(tx, attempt.id).await?;
    Ok(())
}

/// Repeatedly competes for a lock, and checks that two owners never hold it at once.
pub(crate) async fn compete_for_lock(service: Service, number: u32) -> Result<(), BoxError> {
    let Service {
        store,
        counters,
        stop,
    } = service;
    let owner = format!("owner {number}");
    while !stop.is_cancelled() {
        let section = store.run_locked("guarded section", 5 * SECOND, async |lock| {
            counters.enter_section(&owner);
            business::insert_guarded(&store, lock.token()).await?;
            counters.leave_section(&owner)
        });
        if section.await?.is_none() {
            counters.lock_refused(1);
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}
