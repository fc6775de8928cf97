//! Acquiring and releasing a free lock, and trying to acquire a held one.

#![allow(
    clippy::expect_used,
    missing_docs,
    reason = "a bench panics if it cannot start; criterion's macros generate public items"
)]

use alkstore::{Engine, Store};
use alkstore_benches::{Bench, Cases, on_each_engine};
use criterion::{criterion_group, criterion_main};

struct Locks;

impl Bench for Locks {
    const NAME: &'static str = "lock";

    fn run<E: Engine>(cases: &mut Cases<'_, E>) {
        cases.add(
            "try_lock + release",
            1,
            async |store| Ok(store),
            |timer, store| {
                timer.time(async || {
                    let lock = store.try_lock("free", "owner", 30).await?;
                    assert!(lock.expect("the lock is free").release().await?);
                    Ok(())
                });
            },
        );
        let hold =
            async |store: Store<E>| Ok((store.try_lock("held", "other", 100_000).await?, store));
        cases.add(
            "try_lock of a held lock",
            1,
            hold,
            |timer, (_lock, store)| {
                timer.time(async || {
                    assert!(store.try_lock("held", "owner", 30).await?.is_none());
                    Ok(())
                });
            },
        );
    }
}

criterion_group!(benches, on_each_engine::<Locks>);
criterion_main!(benches);
