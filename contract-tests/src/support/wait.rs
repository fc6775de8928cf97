//! Waiting for events, with the time limits of the harness.

use std::fmt::Debug;
use std::future::Future;
use std::panic::Location;
use std::pin::pin;
use std::time::Duration;

use alkstore::Tx;

use crate::Harness;

/// Waits for an event, and panics after the time limit of the harness.
#[track_caller]
pub(crate) fn within<H, F>(h: &H, what: F) -> impl Future<Output = F::Output> + use<H, F>
where
    H: Harness,
    F: Future,
{
    let (caller, limit) = (Location::caller(), h.event_timeout());
    async move {
        match tokio::time::timeout(limit, what).await {
            Ok(output) => output,
            Err(_) => panic!("{caller}: the expected event did not happen within {limit:?}"),
        }
    }
}

/// Panics if `what` happens while the harness watches.
#[track_caller]
pub(crate) fn never<H, F>(h: &H, what: F) -> impl Future<Output = ()> + use<H, F>
where
    H: Harness,
    F: Future<Output: Debug>,
{
    let (caller, limit) = (Location::caller(), h.quiet_period());
    async move {
        if let Ok(output) = tokio::time::timeout(limit, what).await {
            panic!("{caller}: this must not happen, but returned {output:?}");
        }
    }
}

/// Starts `rival`, which needs rows that `tx` has locked. Then commits `tx`, and returns the rival's result.
///
/// This exposes an engine that checks a row without locking it: the rival reads the old row, waits
/// at its write, and then acts on what it read. A correct rival may wait or skip the row. Use its
/// store beforehand, so that it doesn't spend the quiet period connecting.
pub(crate) async fn race_with_commit<H: Harness, T>(
    h: &H,
    tx: Tx<H::Engine>,
    rival: impl Future<Output = T>,
) -> T {
    let mut rival = pin!(rival);
    let early = tokio::time::timeout(h.quiet_period(), &mut rival).await;
    tx.commit()
        .await
        .expect("the transaction that came first commits");
    match early {
        Ok(output) => output,
        Err(_) => within(h, rival).await,
    }
}

/// Repeats `done` until it returns a value, and panics after the time limit of the harness.
#[track_caller]
pub(crate) fn eventually<H, T, F, R>(
    h: &H,
    mut done: F,
) -> impl Future<Output = T> + use<H, T, F, R>
where
    H: Harness,
    F: FnMut() -> R,
    R: Future<Output = Option<T>>,
{
    within(h, async move {
        loop {
            if let Some(found) = done().await {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    })
}

/// Repeats a setup step while it fails with a transient error. On a busy host, connecting or
/// preparing a statement can exceed the short timeout that the test has configured.
pub(crate) async fn despite_timeouts<T, R>(h: &impl Harness, step: impl Fn() -> R) -> T
where
    R: Future<Output = alkstore::Result<T>>,
{
    eventually(h, || async {
        match step().await {
            Err(error) if error.is_transient() => None,
            result => Some(result.expect("the setup works")),
        }
    })
    .await
}

/// Runs a future where we can't await it, such as in a bulk cancel's filter.
pub(crate) fn block_on<T>(call: impl Future<Output = T>) -> T {
    tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(call))
}
