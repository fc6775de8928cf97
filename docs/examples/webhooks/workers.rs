//! The background work of the service.

use std::time::Duration;

use alkstore::worker::{Attempt, Failure, Received};
use alkstore::{BoxedEngine, MINUTE, QueueOpts, SECOND, Tx};

use crate::ingest::Work;
use crate::run::Service;
use crate::{BoxError, business};

/// Abandons a job, then does everything but the guarded section until the run stops.
pub(crate) async fn work(service: Service) -> Result<(), BoxError> {
    abandon_job(&service).await?;
    let store = &service.store;
    let ticks = store.queue("ticks", QueueOpts::default())?.typed();
    ticks.job(&()).every("tick", SECOND).await?;
    let worker = store
        .worker("webhooks", service.clone())
        .handle_tx(service.jobs.slots(4), handle)
        .handle_tx(ticks.slots(1), tick)
        .handle_tx(service.events.consumer("audit"), audit)
        .handle(service.acks.slots(4), send)
        .schedules()
        .sweep(MINUTE);
    let summary = worker.run(service.stop).await?;
    service.counters.retried(summary.retried);
    Ok(())
}

/// Claims a job and forgets it, as a process that crashes does. The claim lapses, and the job runs
/// again.
async fn abandon_job(service: &Service) -> Result<(), BoxError> {
    let Service { jobs, counters, .. } = service;
    let mut wakes = jobs.listen().await?;
    while jobs.claim_one("crashed worker").await?.is_none() && !counters.is_ingested() {
        wakes.recv_timeout(Duration::from_millis(200)).await?;
    }
    Ok(())
}

/// Runs an attempt at a job. Most succeed, and some fail on purpose.
async fn handle(
    tx: &mut Tx<BoxedEngine>,
    attempt: Attempt<Service>,
    work: Work,
) -> Result<(), Failure> {
    if attempt.attempts > 1 && attempt.last_error.is_none() {
        // Without an error, the last attempt ended because its claim lapsed.
        attempt.state.counters.reclaimed(1);
    }
    let hash = hash(&work.delivery);
    if hash.is_multiple_of(50) {
        // This job is dead after its last attempt.
        return Err("this delivery always fails".into());
    }
    if hash.is_multiple_of(7) && attempt.attempts == 1 {
        return Err("the first attempt fails".into());
    }
    business::insert_handled(tx.connection(), &work.delivery, attempt.attempts).await?;
    Ok(())
}

/// Returns a hash of a delivery, which is the same in all attempts and runs.
fn hash(delivery: &str) -> u32 {
    delivery.bytes().fold(1, |hash: u32, byte| {
        hash.wrapping_mul(31).wrapping_add(byte.into())
    })
}

/// Processes an event. With any number of processes, it has its effect once.
async fn audit(
    tx: &mut Tx<BoxedEngine>,
    event: Received<Service>,
    work: Work,
) -> Result<(), Failure> {
    business::insert_seen(tx.connection(), event.offset, &work.delivery).await?;
    Ok(())
}

/// Sends a message to its receiver, which is a table here.
async fn send(message: Attempt<Service>, work: Work) -> Result<(), Failure> {
    let mut tx = message.state.store.begin_tx().await?;
    business::insert_sent(tx.connection(), &work.delivery).await?;
    tx.commit().await?;
    Ok(())
}

/// Runs a scheduled job.
async fn tick(tx: &mut Tx<BoxedEngine>, attempt: Attempt<Service>, (): ()) -> Result<(), Failure> {
    business::insert_fired(tx.connection(), attempt.id).await?;
    Ok(())
}

/// Enters the guarded section repeatedly. Only the owner of the lock is in it.
pub(crate) async fn guard(service: Service, number: u32) -> Result<(), BoxError> {
    let Service {
        store,
        counters,
        stop,
        ..
    } = service;
    let owner = format!("owner {number}");
    while !stop.is_cancelled() {
        let section = store.run_locked("guarded section", 5 * SECOND, async |lock| {
            counters.enter_section(&owner);
            let mut tx = store.begin_tx().await?;
            business::insert_guarded(tx.connection(), lock.token()).await?;
            tx.commit().await?;
            counters.leave_section(&owner)
        });
        if section.await?.is_none() {
            counters.lock_refused(1);
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}
