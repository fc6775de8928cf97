//! The parts of the service that don't depend on the driver. `addons/drivers/variants` uses them too.

use std::time::Duration;

use alkstore::worker::{Attempt, Failure};
use alkstore::{Engine, QueueOpts, StopToken, Store, TypedQueue};
use serde::{Deserialize, Serialize};

pub const SCHEMA: &str = "CREATE TABLE orders (id INTEGER PRIMARY KEY, billed INTEGER NOT NULL)";

#[derive(Serialize, Deserialize)]
pub struct Bill {
    pub order: i32,
    pub cents: i32,
}

pub const ROLLED_BACK: Bill = Bill {
    order: 1,
    cents: 999,
};
pub const COMMITTED: Bill = Bill {
    order: 1,
    cents: 250,
};

pub fn bills<E: Engine>(store: &Store<E>) -> alkstore::Result<TypedQueue<E, Bill>> {
    let options = QueueOpts::default().constant_backoff(Duration::from_secs(1));
    Ok(store.queue("bills", options)?.typed())
}

/// Fails on the first attempt, and stops the worker on the second.
pub fn send_receipt(attempt: &Attempt<StopToken>) -> Result<(), Failure> {
    if attempt.attempts == 1 {
        return Err("the mail server is busy".into());
    }
    attempt.state.cancel();
    Ok(())
}
