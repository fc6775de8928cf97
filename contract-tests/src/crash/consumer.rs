//! Batched consumers in processes of their own: their effects after kills, and their memory.
//!
//! `ALKSTORE_SIZE` is the number of kills in [`run`], and the larger backlog's number of events in
//! [`compare_memory`].

use std::process::Command;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use alkstore::worker::{Done, Failure, Received, ReceivedBatch};
use alkstore::{Engine, StopToken, Store, Stream, Tx};
use tokio::time::{Instant, sleep};

use super::{Process, rounds};
use crate::support::{count_rows, numbers, read_all};
use crate::{Harness, dials};

const PER_ROUND: i64 = 150;

/// Adds one to the number of business rows. Some events fail twice in a row, after their effects.
async fn count<H: Harness>(
    tx: &mut Tx<H::Engine>,
    event: Received<Store<H::Engine>>,
    n: i64,
) -> Result<Done, Failure> {
    static CALLS: AtomicI64 = AtomicI64::new(1);
    H::insert_row(tx.connection(), &fastrand::u128(..).to_string()).await?;
    let counted = event.state.stream("counted")?.typed();
    counted.event(&n).send_tx(tx).await?;
    if n % 211 == 0 && CALLS.fetch_add(1, Ordering::Relaxed) % 3 != 0 {
        return Err("not yet".into());
    }
    Ok(Done)
}

async fn ignore<E: Engine>(
    _: &mut Tx<E>,
    _: ReceivedBatch<Store<E>>,
    _: Vec<i64>,
) -> Result<Done, Failure> {
    Ok(Done)
}

/// Works as a process of [`run`] or [`compare_memory`] until it is killed.
///
/// # Panics
///
/// If the worker ends.
pub async fn work<H: Harness>(store: Store<H::Engine>) {
    let consumer = |name| store.stream(name).unwrap().typed().consumer("c");
    let worker = store
        .worker("process", store.clone())
        .handle_tx(consumer("events").per_commit(20), count::<H>)
        .handle_tx(consumer("backlog").batches(500), ignore);
    let ended = worker.run(StopToken::new()).await;
    panic!("a worker process ends: {ended:?}");
}

/// Calls `sample` until the consumer has reached an offset.
pub(super) async fn reach<E: Engine>(stream: &Stream<E>, offset: i64, mut sample: impl FnMut()) {
    let (mut saved, mut moved) = (0, Instant::now());
    while saved < offset {
        let now = stream.get_offset("c").await.unwrap();
        if now > saved {
            (saved, moved) = (now, Instant::now());
        }
        assert!(
            moved.elapsed() < Duration::from_secs(60),
            "the consumer is stuck at {saved}"
        );
        sleep(Duration::from_millis(10)).await;
        sample();
    }
}

/// Kills one of two instances of a consumer again and again, while they have a backlog.
///
/// # Panics
///
/// If an effect is missing, happened twice or is out of order.
pub async fn run<H: Harness>(h: &H, command: impl Fn() -> Command) {
    let rounds = i64::from(rounds());
    let (store, last) = (h.open().await, (rounds + 1) * PER_ROUND);
    let events = store.stream("events").unwrap();
    events
        .clone()
        .typed()
        .each(&Vec::from_iter(1..=last))
        .send()
        .await
        .unwrap();
    let start = || Process(command().spawn().expect("a process starts"));
    let mut processes = [start(), start()];
    for round in 1..=rounds {
        reach(&events, round * PER_ROUND, || ()).await;
        drop(std::mem::replace(
            &mut processes[fastrand::usize(..2)],
            start(),
        ));
    }
    reach(&events, last, || ()).await;
    assert_eq!(count_rows::<H>(&store).await, last);
    assert_eq!(
        numbers(&read_all(&store, "counted").await),
        Vec::from_iter(1..=last)
    );
}

/// Returns the peak memory of a consumer in KiB, for a backlog and for ten times that. It needs Linux.
///
/// # Panics
///
/// If the larger backlog takes 4 MiB more.
pub async fn compare_memory<H: Harness>(h: &H, command: impl Fn() -> Command) -> [u64; 2] {
    let large = dials::size(40_000_u32, 400_000);
    let (store, key, mut peaks) = (h.open().await, "k".repeat(100), [0; 2]);
    let stream = store.stream("backlog").unwrap().typed();
    for (backlog, peak) in [large / 10, large].into_iter().zip(&mut peaks) {
        let mut last = 0;
        for _ in 0..backlog.div_ceil(1000) {
            last = stream.each(&[0; 1000]).key(&key).send().await.unwrap()[999];
        }
        let process = Process(command().spawn().expect("a process starts"));
        reach(&stream, last, || *peak = memory(&process).max(*peak)).await;
    }
    assert!(peaks[1] < peaks[0] + 4096, "{peaks:?} KiB");
    peaks
}

/// Returns the resident memory of a process without mapped files, in KiB.
fn memory(process: &Process) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.0.id())).unwrap();
    let mut words = status
        .split_whitespace()
        .skip_while(|word| *word != "RssAnon:");
    words.nth(1).expect("the process runs").parse().unwrap()
}
