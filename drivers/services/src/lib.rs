//! The same small billing service, written for each driver. `docs/guide/drivers.md` quotes them.
//!
//! Each one expects an empty database. It rolls back an order of 999 cents, commits one of 250, and
//! bills it. The handler's first attempt fails after its write, yet the order is billed only once.

#![cfg(feature = "services")]

pub mod with_diesel;
pub mod with_rusqlite;
pub mod with_sea_orm;
pub mod with_tokio_postgres;

use std::time::Duration;

use alkstore::worker::{Attempt, Failure};
use alkstore::{Engine, QueueOpts, StopToken, Store, TypedQueue};
use serde::{Deserialize, Serialize};

const SCHEMA: &str = "CREATE TABLE orders (id INTEGER PRIMARY KEY, billed INTEGER NOT NULL)";

#[derive(Serialize, Deserialize)]
struct Bill {
    order: i32,
    cents: i32,
}

const ROLLED_BACK: Bill = Bill {
    order: 1,
    cents: 999,
};
const COMMITTED: Bill = Bill {
    order: 1,
    cents: 250,
};

fn bills<E: Engine>(store: &Store<E>) -> alkstore::Result<TypedQueue<E, Bill>> {
    let options = QueueOpts::default().constant_backoff(Duration::from_secs(1));
    Ok(store.queue("bills", options)?.typed())
}

/// Fails on the first attempt, and stops the worker on the second.
fn send_receipt(attempt: &Attempt<StopToken>) -> Result<(), Failure> {
    if attempt.attempts == 1 {
        return Err("the mail server is busy".into());
    }
    attempt.state.cancel();
    Ok(())
}
