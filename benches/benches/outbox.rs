//! Delivery of an outbox message.

#![allow(missing_docs, reason = "criterion's macros generate public items")]

use std::convert::Infallible;

use alkstore::{Engine, EnqueueOpts, Store};
use alkstore_benches::{Bench, Cases, PAYLOAD, on_each_engine};
use criterion::{criterion_group, criterion_main};

struct Messages;

impl Bench for Messages {
    const NAME: &'static str = "outbox";

    fn run<E: Engine>(cases: &mut Cases<'_, E>) {
        let open = async |store: Store<E>| store.outbox("invoices");
        cases.add("run_once", 1, open, |timer, outbox| {
            let enqueue = async || outbox.enqueue(PAYLOAD, EnqueueOpts::default()).await;
            timer.time_after(enqueue, async || {
                let delivery = async |_| Ok::<(), Infallible>(());
                assert!(outbox.run_once("sender", delivery).await?);
                Ok(())
            });
        });
    }
}

criterion_group!(benches, on_each_engine::<Messages>);
criterion_main!(benches);
