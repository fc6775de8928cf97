//! Change capture: a trigger appends the changes of accounts, and a consumer that is killed projects them.
//!
//! `ALKSTORE_SIZE` sets the number of kills.

use std::process::Command;

use alkstore::worker::{Done, Failure, Received};
use alkstore::{Result, StopToken, Store, Tx};
use futures::future::join_all;
use serde::Deserialize;

use super::consumer::reach;
use super::{Process, rounds};
use crate::{Conn, Harness, dials};

const WRITERS: i64 = 4;
/// Commits of each writer for each kill.
const COMMITS: i64 = 10;
const ACCOUNTS: i64 = 8;

/// A harness whose database has triggers.
pub trait Capture: Harness {
    /// SQL that makes each update of `accounts` append its `id` and the `change` of its `balance` to the
    /// stream `accounts`.
    const TRIGGER: &str;

    /// Runs statements, and returns the integer in the first column of each row.
    fn query(
        connection: &mut Conn<Self>,
        sql: String,
    ) -> impl Future<Output = Result<Vec<i64>>> + Send;
}

#[derive(Deserialize)]
struct Changed {
    id: i64,
    change: i64,
}

async fn project<H: Capture>(
    tx: &mut Tx<H::Engine>,
    _: Received<()>,
    Changed { id, change }: Changed,
) -> Result<Done, Failure> {
    let add = format!("UPDATE projection SET balance = balance + {change} WHERE id = {id}");
    H::query(tx.connection(), add).await?;
    Ok(Done)
}

/// Works as the process of [`run`] until it is killed.
///
/// # Panics
///
/// If the worker ends.
pub async fn work<H: Capture>(store: Store<H::Engine>) {
    let changes = store.stream("accounts").unwrap();
    let worker = store
        .worker("process", ())
        .handle_tx(changes.clone().typed().consumer("c"), project::<H>);
    let ended = worker.run(StopToken::new()).await;
    panic!("a worker process ends: {ended:?}");
}

/// Makes deposits, of which every second one rolls back. Returns the sum of the others.
async fn deposit<H: Capture>(store: &Store<H::Engine>, mut rng: fastrand::Rng) -> i64 {
    let mut sum = 0;
    for nth in 0..2 * COMMITS {
        let (id, amount) = (rng.i64(0..ACCOUNTS), rng.i64(1..1_000_000));
        let add = format!("UPDATE accounts SET balance = balance + {amount} WHERE id = {id}");
        let mut tx = store.begin_tx().await.unwrap();
        H::query(tx.connection(), add).await.unwrap();
        if nth % 2 == 0 {
            tx.commit().await.unwrap();
            sum += amount;
        } else {
            tx.rollback().await.unwrap();
        }
    }
    sum
}

/// Kills the consumer again and again while several stores update the accounts.
///
/// # Panics
///
/// If the projection differs from the table at the end.
pub async fn run<H: Capture>(h: &H, command: impl Fn() -> Command) {
    let rounds = i64::from(rounds());
    let store = h.open().await;
    let query = async |sql| {
        store
            .with_tx(async |tx| H::query(tx.connection(), sql).await)
            .await
            .unwrap()
    };
    let rows = Vec::from_iter((0..ACCOUNTS).map(|id| format!("({id}, 0)"))).join(", ");
    for table in ["accounts", "projection"] {
        query(format!(
            "CREATE TABLE {table} (id bigint PRIMARY KEY, balance bigint);
             INSERT INTO {table} VALUES {rows}"
        ))
        .await;
    }
    query(H::TRIGGER.to_owned()).await;

    let (changes, writers) = (
        store.stream("accounts").unwrap(),
        join_all((0..WRITERS).map(|_| h.open())).await,
    );
    let start = || Process(command().spawn().expect("a process starts"));
    let (mut rng, mut deposited) = (fastrand::Rng::with_seed(dials::seed().unwrap_or(1)), 0);
    for round in 0..rounds {
        let consumer = start();
        let kill = async {
            reach(&changes, round * WRITERS * COMMITS + 1, || ()).await;
            drop(consumer);
        };
        let deposits = join_all(writers.iter().map(|store| deposit::<H>(store, rng.fork())));
        deposited += tokio::join!(deposits, kill).0.iter().sum::<i64>();
    }
    let _consumer = start();
    reach(&changes, rounds * WRITERS * COMMITS, || ()).await;
    let balances = |table| query(format!("SELECT balance FROM {table} ORDER BY id"));
    let projected = balances("projection").await;
    assert_eq!(projected, balances("accounts").await);
    assert_eq!(projected.iter().sum::<i64>(), deposited);
}
