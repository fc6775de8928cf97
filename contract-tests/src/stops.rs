//! Workers that are stopped or dropped at random moments of their work.
//!
//! After each stop every job that was not done must be ready again, without a used attempt. At the end
//! each job has had its effect exactly once.
//!
//! `ALKSTORE_SIZE` sets the number of stops.

use std::time::Duration;

use alkstore::worker::{Attempt, Done, Failure, Worker};
use alkstore::{JobState, QueueOpts, StopToken, Store, Tx, TypedQueue};
use tokio::time::sleep;

use crate::support::{count_rows, eventually};
use crate::{Harness, dials};

/// Number of jobs in each queue before a worker starts, fewer than it can run until its stop.
const JOBS: usize = 8;

async fn insert<H: Harness>(
    tx: &mut Tx<H::Engine>,
    _: Attempt<()>,
    n: i64,
) -> Result<Done, Failure> {
    H::insert_row(tx.connection(), &n.to_string()).await?;
    pause().await;
    Ok(Done)
}

/// Waits for a random time, often none.
async fn pause() {
    match fastrand::u64(0..4) {
        0 => {}
        1 => tokio::task::yield_now().await,
        long => sleep(Duration::from_micros(long * fastrand::u64(..1000))).await,
    }
}

fn worker<H: Harness>(
    store: &Store<H::Engine>,
    queues: &[TypedQueue<H::Engine, i64>; 2],
) -> Worker<H::Engine, ()> {
    let worker = store.worker("w", ()).grace(Duration::ZERO);
    worker.handle_tx(queues[0].slots(2), insert::<H>).handle(
        queues[1].slots(3),
        async |attempt, _| {
            pause().await;
            tokio::select! {
                () = attempt.cancel.cancelled() => Err("stopped".into()),
                () = pause() => Ok(Done),
            }
        },
    )
}

/// Stops and drops workers at random moments.
///
/// # Panics
///
/// If a job is lost, has used an attempt, or had its effect twice.
pub async fn run<H: Harness>(h: &H) {
    let rounds = dials::size(60_u32, 600);
    let store = h.open().await;
    let queue = |name: &str| store.queue(name, QueueOpts::default()).unwrap().typed();
    let queues = [queue("rows"), queue("plain")];
    let mut ids = [Vec::new(), Vec::new()];
    let mut payloads = [0_i64.., 0..];
    for _ in 0..rounds {
        for ((queue, ids), payloads) in queues.iter().zip(&mut ids).zip(&mut payloads) {
            let missing: Vec<_> = payloads.take(JOBS - ids.len()).collect();
            let new = queue.each(&missing).send().await;
            ids.extend(new.unwrap());
        }
        let stop = StopToken::new();
        let run = tokio::spawn(worker::<H>(&store, &queues).run(stop.clone()));
        sleep(Duration::from_micros(fastrand::u64(..20_000))).await;
        if fastrand::bool() {
            stop.cancel();
            run.await.unwrap().unwrap();
        } else {
            run.abort();
        }
        for (queue, ids) in queues.iter().zip(&mut ids) {
            check_released(h, queue, ids).await;
        }
    }
    let summary = worker::<H>(&store, &queues).drain_now().await.unwrap();
    assert_eq!((summary.retried, summary.dead, summary.lost), (0, 0, 0));
    assert_eq!(count_rows::<H>(&store).await, payloads[0].start);
}

/// Forgets the jobs that are done, and waits until the others are pending. A dropped run releases them
/// on a task of its own.
async fn check_released<H: Harness>(h: &H, queue: &TypedQueue<H::Engine, i64>, ids: &mut Vec<i64>) {
    let mut left = Vec::new();
    for id in ids.drain(..) {
        let pending = eventually(h, async || match queue.get_job(id).await.unwrap() {
            None => Some(false),
            Some(job) if job.state == JobState::Pending => {
                assert_eq!((job.attempts, &job.last_error), (0, &None), "{job:?}");
                Some(true)
            }
            Some(_) => None,
        });
        if pending.await {
            left.push(id);
        }
    }
    *ids = left;
}
