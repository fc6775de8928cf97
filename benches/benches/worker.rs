//! Workers: throughput by the number of slots, and the time from an enqueue to the start of its job.

#![allow(
    clippy::expect_used,
    missing_docs,
    reason = "a bench panics if it cannot start; criterion's macros generate public items"
)]

use std::sync::Arc;
use std::time::{Duration, Instant};

use alkstore::{Engine, QueueOpts, StopToken, Store, TypedQueue};
use alkstore_benches::{Bench, Cases, PAYLOAD, Timer, on_each_engine};
use criterion::{criterion_group, criterion_main};
use tokio::sync::Semaphore;
use tokio::time::sleep;

struct Workers;

impl Bench for Workers {
    const NAME: &'static str = "worker";

    fn run<E: Engine>(cases: &mut Cases<'_, E>) {
        let empty = async |store| Ok(store);
        for (name, slots, work) in [
            ("1 slot", 1, Duration::ZERO),
            ("8 slots", 8, Duration::ZERO),
            ("64 slots", 64, Duration::ZERO),
            ("64 slots of 1 ms", 64, Duration::from_millis(1)),
        ] {
            cases.add(name, 1, empty, |Timer { bencher, runtime }, store| {
                bencher.iter_custom(|jobs| runtime.block_on(run(store, slots, jobs, work)));
            });
        }
        cases.add(
            "enqueue to start",
            1,
            empty,
            |Timer { bencher, runtime }, store| {
                bencher.iter_custom(|jobs| runtime.block_on(start(store, jobs)));
            },
        );
    }
}

fn queue<E: Engine>(store: &Store<E>) -> TypedQueue<E, String> {
    let queue = store.queue("mail", QueueOpts::default());
    queue.expect("the name is valid").typed()
}

/// Returns the time that a worker takes for jobs that are there when it starts.
async fn run<E: Engine>(store: &Store<E>, slots: usize, jobs: u64, work: Duration) -> Duration {
    let queue = queue(store);
    let count = usize::try_from(jobs).expect("a number of jobs");
    let payloads = vec![PAYLOAD.to_owned(); count];
    for payloads in payloads.chunks(1000) {
        let enqueued = queue.each(payloads).send();
        enqueued.await.expect("the jobs are enqueued");
    }
    let done = Arc::new(Semaphore::new(0));
    let worker = store.worker("bench", Arc::clone(&done));
    let worker = worker.handle(queue.slots(slots), async move |attempt, _payload| {
        if !work.is_zero() {
            sleep(work).await;
        }
        attempt.state.add_permits(1);
        Ok(())
    });
    let (stop, begun) = (StopToken::new(), Instant::now());
    let running = tokio::spawn(worker.run(stop.clone()));
    let all = done.acquire_many(u32::try_from(jobs).expect("a number of jobs"));
    all.await.expect("all jobs are done").forget();
    let taken = begun.elapsed();
    stop.cancel();
    running.await.expect("no panic").expect("the worker stops");
    taken
}

/// Returns the sum of the times from the enqueue to the start of a job, with an idle worker.
async fn start<E: Engine>(store: &Store<E>, jobs: u64) -> Duration {
    let (queue, started) = (queue(store), Arc::new(Semaphore::new(0)));
    let worker = store.worker("bench", Arc::clone(&started));
    let worker = worker.handle(queue.slots(4), async |attempt, _payload| {
        attempt.state.add_permits(1);
        Ok(())
    });
    let stop = StopToken::new();
    let running = tokio::spawn(worker.run(stop.clone()));
    let (payload, mut taken) = (PAYLOAD.to_owned(), Duration::ZERO);
    for n in 0..=jobs {
        // The worker is idle again.
        sleep(Duration::from_millis(5)).await;
        let begun = Instant::now();
        let enqueued = queue.job(&payload).send();
        enqueued.await.expect("the job is enqueued");
        started.acquire().await.expect("the job starts").forget();
        // The first job may start before the worker listens.
        if n > 0 {
            taken += begun.elapsed();
        }
    }
    stop.cancel();
    running.await.expect("no panic").expect("the worker stops");
    taken
}

criterion_group!(benches, on_each_engine::<Workers>);
criterion_main!(benches);
