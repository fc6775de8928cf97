//! After a crash, a long event neither delays other consumers nor uses up their attempts.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use alkstore::engine::{Scope, Streams as _};
use alkstore::worker::{Done, Failure, Received};
use alkstore::{StopToken, Store};
use tokio::time::sleep;

use super::Running;
use crate::Harness;
use crate::support::{eventually, within};

const MAX_ATTEMPTS: u32 = 4;
const BEFORE_THE_LAST: i64 = MAX_ATTEMPTS as i64 - 1;

#[derive(Clone, Default)]
struct Process {
    has_begun: Arc<AtomicBool>,
    first_started: StopToken,
    second_started: StopToken,
    may_end: StopToken,
}

async fn handle(event: Received<Process>, (): ()) -> Result<Done, Failure> {
    let process = &event.state;
    match process.has_begun.swap(true, Ordering::SeqCst) {
        false => process.first_started.cancel(),
        true => process.second_started.cancel(),
    }
    process.may_end.cancelled().await;
    Ok(Done)
}

/// Starts a worker with two consumers that have stored attempts, as after a crash. Returns
/// once the first is handling its event, and the second has received one.
async fn recover<H: Harness>(
    h: &H,
    store: &Store<H::Engine>,
    names: [&str; 2],
    attempts: [i64; 2],
) -> (Process, Running) {
    let process = Process::default();
    let mut worker = store.worker("w", process.clone());
    let streams = names.map(|name| store.stream(name).unwrap().typed::<()>());
    for (stream, attempts) in std::iter::zip(&streams, attempts) {
        let engine = store.engine();
        let saved = engine.save_attempts(Scope::AutoCommit, stream.name(), "c", attempts);
        saved.await.unwrap();
        worker = worker.handle(stream.consumer("c").stop_after(MAX_ATTEMPTS), handle);
    }
    let running = Running::start(worker);
    streams[0].event(&()).send().await.unwrap();
    within(h, process.first_started.cancelled()).await;
    streams[1].event(&()).send().await.unwrap();
    (process, running)
}

async fn finish<H: Harness>(
    h: &H,
    store: &Store<H::Engine>,
    names: [&str; 2],
    (process, running): (Process, Running),
) {
    process.may_end.cancel();
    for name in names {
        let stream = store.stream(name).unwrap();
        eventually(h, async || {
            (stream.get_offset("c").await.unwrap() == 1).then_some(())
        })
        .await;
    }
    assert_eq!(running.stop(h).await.done, 2);
}

/// The second consumer joins the first. If that would be its last attempt, it doesn't count.
// Guarantees: K10
pub(super) async fn a_long_event_does_not_delay_recovery_from_a_crash<H: Harness>(h: &H) {
    let store = h.open().await;
    let recovery = async |names: [&str; 2], before, during| {
        let (process, running) = recover(h, &store, names, [1, before]).await;
        within(h, process.second_started.cancelled()).await;
        let engine = store.engine();
        let stored = engine.find_attempts(Scope::AutoCommit, names[1], "c");
        assert_eq!(stored.await.unwrap(), Some(during));
        finish(h, &store, names, (process, running)).await;
    };
    tokio::join!(
        recovery(["long", "second"], 1, 2),
        recovery(["slow", "last"], BEFORE_THE_LAST, BEFORE_THE_LAST)
    );
}

/// If the second event crashed the process, the first would otherwise be given up too.
// Guarantees: K10
pub(super) async fn the_last_attempt_at_an_event_runs_alone<H: Harness>(h: &H) {
    let store = h.open().await;
    let names = ["last", "second"];
    let (process, running) = recover(h, &store, names, [BEFORE_THE_LAST, 1]).await;
    // Wait past the time after which earlier attempts overlap.
    sleep(Duration::from_secs(3)).await;
    assert!(!process.second_started.is_cancelled());
    finish(h, &store, names, (process, running)).await;
}
