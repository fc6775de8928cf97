//! Time from a notify, or from a commit, to the wake of a receiver in the same process.

#![allow(
    clippy::expect_used,
    missing_docs,
    reason = "a bench panics if it cannot start; criterion's macros generate public items"
)]

use alkstore::{Engine, Store};
use alkstore_benches::{Bench, Cases, PAYLOAD, on_each_engine};
use criterion::{criterion_group, criterion_main};

struct Notifications;

impl Bench for Notifications {
    const NAME: &'static str = "notify";

    fn run<E: Engine>(cases: &mut Cases<'_, E>) {
        let listen = async |store: Store<E>| Ok((store.listen("prices").await?, store));
        cases.add("notify to wake", 1, listen, |timer, (wakes, store)| {
            timer.time(async || {
                store.notify("prices", PAYLOAD).await?;
                Ok(wakes.recv().await.expect("the store is open"))
            });
        });
        cases.add("commit to wake", 1, listen, |timer, (wakes, store)| {
            timer.time(async || {
                let mut tx = store.begin_tx().await?;
                tx.notify_tx("prices", PAYLOAD).await?;
                tx.commit().await?;
                Ok(wakes.recv().await.expect("the store is open"))
            });
        });
    }
}

criterion_group!(benches, on_each_engine::<Notifications>);
criterion_main!(benches);
