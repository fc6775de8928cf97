//! Storing an unchanged schedule again, as a service does whenever it starts.

#![allow(missing_docs, reason = "criterion's macros generate public items")]

use alkstore::{Engine, ScheduleOpts};
use alkstore_benches::{Bench, Cases, PAYLOAD, on_each_engine};
use criterion::{criterion_group, criterion_main};

struct Schedules;

impl Bench for Schedules {
    const NAME: &'static str = "scheduler";

    fn run<E: Engine>(cases: &mut Cases<'_, E>) {
        cases.add(
            "schedule",
            1,
            async |store| Ok(store),
            |timer, store| {
                timer.time(async || {
                    let opts = ScheduleOpts::default();
                    store
                        .schedule("sweep", "@every 1h", "jobs", PAYLOAD, opts)
                        .await
                });
            },
        );
    }
}

criterion_group!(benches, on_each_engine::<Schedules>);
criterion_main!(benches);
