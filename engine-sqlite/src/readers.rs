//! The pool of rusqlite connections for reads outside a transaction.

use std::sync::Mutex;

use alkstore::engine::locked;
use alkstore::engine::{NoPermit, Permit, Permits};
use alkstore::{Error, Result};
use rusqlite::Connection;
use tokio::task::coop::consume_budget;

use crate::backoff::Backoff;
use crate::database::Database;
use crate::error::{Busy, SqlError, SqlResult};
use crate::executor::{Executor, run_sync};
use crate::location::Role;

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

    async fn permit(&self, operation: &str, backoff: &Backoff) -> Result<Permit> {
        if let Ok(permit) = self.permits.try_acquire() {
            return Ok(permit);
        }
        let acquired = self.permits.acquire(backoff.remaining()).await;
        acquired.map_err(|error| match error {
            NoPermit::AllInUse => Busy::Readers.into_error(operation),
            NoPermit::Closed => Error::store_closed(),
        })
    }

    pub(crate) fn close(&self) {
        self.permits.close();
        locked(&self.idle).clear();
    }
}

impl Database {
    /// Runs `run` on a read connection, retrying while the database is busy.
    pub(crate) async fn read<T>(
        &self,
        operation: &'static str,
        run: impl AsyncFnOnce(&mut Executor<'_>, i64) -> SqlResult<T> + Copy + Send,
    ) -> Result<T> {
        consume_budget().await;
        let fail = |failure: SqlError| failure.into_error(operation);
        self.location.identity.check_process().map_err(fail)?;
        let mut backoff = Backoff::new(self.settings.busy_timeout);
        let _permit = self.readers.permit(operation, &backoff).await?;
        let idle = locked(&self.readers.idle).pop();
        // If this future is dropped the connection is closed.
        let mut connection = match idle {
            Some(connection) => connection,
            None => self.location.connect(Role::Reader).map_err(fail)?,
        };
        self.check_statistics_before_read(&connection);
        loop {
            match run_sync(run(&mut Executor::Sync(&mut connection), self.now())) {
                Err(failure) if failure.is_busy() => {
                    backoff.wait(operation, self.location.lock_holder()).await?;
                }
                result => {
                    if !self.readers.permits.is_closed() {
                        locked(&self.readers.idle).push(connection);
                    }
                    return result.map_err(fail);
                }
            }
        }
    }
}
