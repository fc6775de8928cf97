//! Adding the workflows that were suspended before an upgrade to `suspensions`.
//!
//! Migration 23 blocks the whole store, so it only adds one batch. Opening a store adds the rest,
//! with a transaction and a timeout per batch. The cursor is stored, so any later open can resume.
//!
//! A process that finds another one running a batch leaves the rest to that process. Only lists and
//! counts depend on the backfill, so a failure doesn't prevent the store from opening.

use std::sync::Arc;
use std::time::Duration;

use alkstore::{Error, Result};

use super::Schema;
use super::migrate::MIGRATING;
use crate::database::Inner;
use crate::sql::get;
use crate::statement::{Arguments, Scope, Statement};

/// The retries outlast a worker's row locks, without making an open wait for a long transaction.
const LOCKED_RETRIES: u32 = 10;
const LOCKED_PAUSE: Duration = Duration::from_millis(50);

impl Schema {
    pub(crate) async fn backfill(&self, inner: &Arc<Inner>) {
        if let Err(error) = self.run_batches(inner).await {
            tracing::warn!(schema = self.name, error = %format_args!("{error:#}"), "some suspended workflows are not listed yet: run `alkstore migrate`");
        }
    }

    async fn run_batches(&self, inner: &Arc<Inner>) -> Result<()> {
        let text = format!("SELECT {}.backfill_suspensions() AS state", self.quoted());
        let batch = Statement::new(MIGRATING, text);
        let mut retries = 0;
        loop {
            let rows = inner
                .run(Scope::AutoCommit, &batch, Arguments::default)
                .await?;
            let state: Option<String> = rows.first().map(|row| get(row, "state")).transpose()?;
            match state.as_deref() {
                Some("more") => {}
                Some("locked") if retries < LOCKED_RETRIES => {
                    retries += 1;
                    tokio::time::sleep(LOCKED_PAUSE).await;
                }
                Some("locked") => {
                    return Err(Error::database(
                        MIGRATING,
                        "another transaction has locked the remaining jobs",
                    ));
                }
                _ => return Ok(()),
            }
        }
    }
}
