//! The pool of rusqlite connections for reads outside a transaction.

use std::sync::Mutex;

use alkstore::engine::locked;
use alkstore::engine::{NoPermit, Permit, Permits, outlined};
use alkstore::{Error, Result};
use rusqlite::Connection;

use crate::backoff::Backoff;
use crate::error::Busy;

/// Read-only connections, opened on demand.
#[derive(Debug)]
pub(crate) struct Readers {
    permits: Permits,
    idle: Mutex<Vec<Connection>>,
}

impl Readers {
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            permits: Permits::new(limit),
            idle: Mutex::default(),
        }
    }

    pub(crate) async fn permit(&self, operation: &str, backoff: &Backoff) -> Result<Permit> {
        if let Ok(permit) = self.permits.try_acquire() {
            return Ok(permit);
        }
        let acquired = outlined(self.permits.acquire(backoff.remaining())).await;
        acquired.map_err(|error| match error {
            NoPermit::AllInUse => Busy::Readers.into_error(operation),
            NoPermit::Closed => Error::store_closed(),
        })
    }

    pub(crate) fn take_idle(&self) -> Option<Connection> {
        locked(&self.idle).pop()
    }

    pub(crate) fn put_back(&self, connection: Connection) {
        if !self.permits.is_closed() {
            locked(&self.idle).push(connection);
        }
    }

    pub(crate) fn close(&self) {
        self.permits.close();
        locked(&self.idle).clear();
    }
}
