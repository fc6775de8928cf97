//! A consumer by key in one, eight and then three processes, which are killed while they work.
//!
//! `ALKSTORE_SIZE` sets the number of events.
//! There is a key for each hundred, and at least 30.

use std::process::Command;
use std::time::Duration;

use alkstore::worker::{Attempt, Failure, Outcome};
use alkstore::{Engine, QueueOpts, StopToken, Store, Tx, TypedQueue};
use tokio::time::{Instant, sleep};

use super::Process;
use super::capture::Capture;

/// Number of processes in each stage. A stage ends with a kill.
const STAGES: [usize; 9] = [1, 8, 8, 8, 8, 3, 3, 3, 3];
/// The key whose events always fail.
const BAD: &str = "bad";

/// Returns the numbers of good events and of their keys, and the backlog.
fn sizes() -> (u32, u32, u32) {
    let events = crate::dials::size(600_u32, 6000);
    (events, (events / 100).max(30), events / 10)
}

fn ledger<E: Engine>(store: &Store<E>) -> TypedQueue<E, u32> {
    let opts = QueueOpts::default()
        .lease(Duration::from_secs(1))
        .constant_backoff(Duration::ZERO)
        .max_attempts(1000);
    store.queue("ledger", opts).unwrap().typed()
}

/// Inserts the `nth` entry of an account, with the number of its entries so far. The table has no
/// constraint that would hide a second effect.
async fn book<H: Capture>(
    tx: &mut Tx<H::Engine>,
    attempt: Attempt<()>,
    nth: u32,
) -> Result<Outcome, Failure> {
    let account = attempt.event_key().ok_or("no key")?;
    let insert = format!(
        "INSERT INTO entries SELECT '{account}', {nth}, count(*) FROM entries WHERE account = '{account}'"
    );
    H::query(tx.connection(), insert).await?;
    match (account, attempt.attempts) {
        (BAD, ..3) => Err("a bad event".into()),
        (BAD, _) => Ok(Outcome::Fail {
            error: "a bad event".into(),
        }),
        _ => Ok(Outcome::Done),
    }
}

/// Works as a process of [`run`] until it is killed.
///
/// # Panics
///
/// If the worker ends.
pub async fn work<H: Capture>(store: Store<H::Engine>) {
    let (stream, (_, _, backlog)) = (store.stream("payments").unwrap(), sizes());
    let events = stream
        .typed()
        .by_key(ledger(&store).slots(4))
        .max_backlog(backlog);
    let worker = store.worker("process", ()).handle_tx(events, book::<H>);
    let ended = worker.run(StopToken::new()).await;
    panic!("a worker process ends: {ended:?}");
}

/// Runs the processes over a stream in which the bad key alone has twice the events of a full backlog.
///
/// # Panics
///
/// If an effect is missing, happened twice or is out of order for its key.
pub async fn run<H: Capture>(h: &H, command: impl Fn() -> Command) {
    let (store, (events, keys, _)) = (h.open().await, sizes());
    let create = "CREATE TABLE entries (account text, nth bigint, earlier bigint);
        CREATE INDEX entries_of_account ON entries (account)";
    query::<H>(&store, create).await;
    let (stream, mut all) = (store.stream("payments").unwrap(), Vec::new());
    let accounts = Vec::from_iter((0..keys).map(|key| key.to_string()));
    for (n, account) in (0..events).zip(accounts.iter().cycle()) {
        all.extend(n.is_multiple_of(5).then_some((BAD, n / 5)));
        all.push((&**account, n / keys));
    }
    let typed = stream.clone().typed();
    for batch in all.chunks(1000) {
        let mut keys = batch.iter().map(|(key, _)| *key);
        let events = typed.each(batch.iter().map(|(_, nth)| nth));
        events
            .key_by(|_| keys.next().unwrap())
            .send()
            .await
            .unwrap();
    }
    let (events, mut processes) = (i64::from(events), Vec::new());
    let stages = i64::try_from(STAGES.len()).unwrap();
    for (stage, number) in (1..).zip(STAGES) {
        processes.resize_with(number, || {
            Process(command().spawn().expect("a process starts"))
        });
        reach::<H>(&store, events * stage / stages).await;
        processes.swap_remove(fastrand::usize(..number));
    }
    drop(processes);
    let wrong = format!("SELECT count(*) FROM entries WHERE nth <> earlier OR account = '{BAD}'");
    assert_eq!(query::<H>(&store, &wrong).await, [0]);
    for rows in [
        "entries",
        "(SELECT DISTINCT account, nth FROM entries) AS once",
    ] {
        assert_eq!(
            query::<H>(&store, &format!("SELECT count(*) FROM {rows}")).await,
            [events]
        );
    }
    let held = ledger(&store).held_groups(9).await.unwrap();
    let held = Vec::from_iter(held.iter().map(|held| (&*held.group, held.waiting)));
    assert_eq!(held, [(BAD, (events - 1) / 5)]);
}

/// Waits until the table has a number of entries.
async fn reach<H: Capture>(store: &Store<H::Engine>, entries: i64) {
    let (mut booked, mut moved) = (0, Instant::now());
    loop {
        let now = query::<H>(store, "SELECT count(*) FROM entries").await[0];
        if now >= entries {
            return;
        }
        if now > booked {
            (booked, moved) = (now, Instant::now());
        }
        assert!(
            moved.elapsed() < Duration::from_secs(60),
            "the consumer is stuck at {booked}"
        );
        sleep(Duration::from_millis(
            (entries.abs_diff(now) / 4).clamp(10, 1000),
        ))
        .await;
    }
}

async fn query<H: Capture>(store: &Store<H::Engine>, sql: &str) -> Vec<i64> {
    let mut tx = loop {
        if let Some(tx) = super::unless_busy(store.begin_tx().await) {
            break tx;
        }
    };
    let rows = H::query(tx.connection(), sql.to_owned()).await.unwrap();
    tx.commit().await.unwrap();
    rows
}
