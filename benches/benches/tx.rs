//! A transaction: empty, and with a job and an event.

#![allow(missing_docs, reason = "criterion's macros generate public items")]

use alkstore::{Engine, EnqueueOpts, Result, Store};
use alkstore_benches::{Bench, Cases, PAYLOAD, on_each_engine};
use criterion::{criterion_group, criterion_main};

struct Transactions;

impl Bench for Transactions {
    const NAME: &'static str = "tx";

    fn run<E: Engine>(cases: &mut Cases<'_, E>) {
        let empty = async |store| Ok(store);
        cases.add("begin + commit", 1, empty, |timer, store| {
            timer.time(async || store.begin_tx().await?.commit().await);
        });
        cases.add("enqueue + publish", 1, empty, |timer, store| {
            timer.time(async || commit_job_and_event(store).await);
        });
    }
}

async fn commit_job_and_event<E: Engine>(store: &Store<E>) -> Result<()> {
    let mut tx = store.begin_tx().await?;
    tx.enqueue_tx("mail", EnqueueOpts::default(), PAYLOAD)
        .await?;
    tx.publish_tx("users", PAYLOAD).await?;
    tx.commit().await
}

criterion_group!(benches, on_each_engine::<Transactions>);
criterion_main!(benches);
