//! Overhead of a call around the engine: through the engine trait itself, through a store with
//! static dispatch, and through a boxed store. Also prints the number of allocations of each call.

#![allow(
    clippy::expect_used,
    clippy::print_stdout,
    missing_docs,
    reason = "a bench panics if it cannot start; criterion's macros generate public items"
)]

use std::hint::black_box;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use alkstore::engine::{Queues, Scope};
use alkstore::{Engine, EnqueueOpts, QueueOpts, Store};
use alkstore_benches::NoopEngine;
use criterion::{Criterion, criterion_group, criterion_main};

/// A payload that encodes to one short string.
const PAYLOAD: &str = "welcome";

/// The name of an operation, and a closure that calls it once.
type Call<'s> = (&'static str, Box<dyn FnMut() + 's>);

/// Polls a future of the no-op engine, which is ready at the first poll. A macro and not a
/// function, because moving the future would cost more than the measured call.
macro_rules! poll_once {
    ($future:expr) => {
        match pin!($future).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => result,
            Poll::Pending => unreachable!("the engine never waits"),
        }
    };
}

/// Counts the allocations of one call, after a first call as warm-up.
fn allocations(mut call: impl FnMut()) -> u64 {
    call();
    allocation_counter::measure(call).count_total
}

/// Returns the hot operations of a store.
fn store_calls<E: Engine>(store: &Store<E>) -> Vec<Call<'_>> {
    let queue = store
        .queue("mail", QueueOpts::default())
        .expect("the name is valid");
    let claims = queue.clone();
    let stream = store.stream("users").expect("the name is valid");
    vec![
        (
            "enqueue",
            Box::new(move || {
                black_box(&poll_once!(queue.enqueue(PAYLOAD, EnqueueOpts::default())));
            }),
        ),
        (
            "claim_one",
            Box::new(move || {
                black_box(&poll_once!(claims.claim_one("worker")));
            }),
        ),
        (
            "read_since",
            Box::new(move || {
                black_box(&poll_once!(stream.read_since(0, 10)));
            }),
        ),
        (
            "notify",
            Box::new(move || {
                black_box(&poll_once!(store.notify("prices", PAYLOAD)));
            }),
        ),
    ]
}

/// Returns the same operations as direct calls of the engine, with the encoding that a store does.
fn engine_calls(engine: &NoopEngine) -> Vec<Call<'_>> {
    use alkstore::engine::{After, ClaimRequest, Enqueue, JobSettings, Notify, Streams};
    let settings = JobSettings {
        visibility_timeout_s: 300,
        max_attempts: 3,
        backoff_base_s: 5,
        backoff_max_s: None,
        dead_letter_retention_s: None,
    };
    vec![
        (
            "enqueue",
            Box::new(move || {
                let payload = serde_json::to_vec(PAYLOAD).expect("it encodes");
                let job = Enqueue::new("mail", &payload, settings);
                black_box(&poll_once!(engine.enqueue_jobs(Scope::AutoCommit, &[job])));
            }),
        ),
        (
            "claim_one",
            Box::new(move || {
                let request = ClaimRequest {
                    queue: "mail",
                    worker: "worker",
                    limit: 1,
                };
                black_box(&poll_once!(engine.claim_bounded(&[request.into()])));
            }),
        ),
        (
            "read_since",
            Box::new(move || {
                black_box(&poll_once!(engine.read_events(
                    Scope::AutoCommit,
                    "users",
                    After::Offset(0),
                    10
                )));
            }),
        ),
        (
            "notify",
            Box::new(move || {
                let payload = serde_json::to_vec(PAYLOAD).expect("it encodes");
                black_box(&poll_once!(engine.send_notify(
                    Scope::AutoCommit,
                    "prices",
                    &payload
                )));
            }),
        ),
    ]
}

fn dispatch(criterion: &mut Criterion) {
    let store = Store::new(NoopEngine::default());
    let boxed = store.clone().boxed();
    let variants = [
        ("engine", engine_calls(store.engine())),
        ("static", store_calls(&store)),
        ("boxed", store_calls(&boxed)),
    ];
    for (variant, calls) in variants {
        for (operation, mut call) in calls {
            println!(
                "{operation}/{variant}: {} allocations per call",
                allocations(&mut call)
            );
            let mut group = criterion.benchmark_group(operation);
            group.bench_function(variant, |bencher| bencher.iter(&mut call));
            group.finish();
        }
    }
}

criterion_group!(benches, dispatch);
criterion_main!(benches);
