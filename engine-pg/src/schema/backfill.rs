//! Adding the workflows that were suspended before an upgrade to `suspensions`.
//!
//! Migration 23 blocks the whole store, so it only adds one batch. Opening a store adds the rest,
//! with a transaction and a timeout per batch. The cursor is stored, so any later open can resume.
//!
//! A process that finds another one running a batch leaves the rest to that process. Only lists and
//! counts depend on the backfill, so a failure doesn't prevent the store from opening.
//! `alkstore migrate` waits for it with [`Postgres::finish_backfill`].

use std::sync::Arc;
use std::time::Duration;

use alkstore::{Error, Result};
use tokio::time::{Instant, sleep};

use super::Schema;
use super::migrate::MIGRATING;
use crate::Postgres;
use crate::database::Inner;
use crate::error::lacks_privilege;
use crate::sql::get;
use crate::statement::{Arguments, Scope, Statement};

/// The retries outlast a worker's row locks, without making an open wait for a long transaction.
const LOCKED_RETRIES: u32 = 10;
const LOCKED_PAUSE: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(crate) struct Statements {
    batch: Statement,
    /// Returns a row while the backfill is unfinished.
    progress: Statement,
}

impl Statements {
    pub(crate) fn new(schema: &str) -> Self {
        let batch = format!("SELECT {schema}.backfill_suspensions() AS state");
        let progress = format!(
            "SELECT after_run, last_run, cardinality(skipped) AS locked, array_to_string(skipped[:10], ', ') AS examples,
                {schema}.should_backfill() AS can_run
            FROM {schema}.suspension_backfill"
        );
        Self {
            batch: Statement::new(MIGRATING, "", batch),
            progress: Statement::reading(MIGRATING, "", progress),
        }
    }
}

/// The workflows that an unfinished backfill has yet to index.
struct Remaining {
    /// Ids in `after + 1..=last` haven't been visited.
    after: i64,
    last: i64,
    /// How many workflows were skipped because their jobs were locked.
    locked: i32,
    /// Some of the skipped ids.
    examples: String,
    /// Whether this store has the write access to run batches.
    can_run: bool,
}

impl Remaining {
    /// Returns `None` if the backfill is finished, or if this role may not read its progress.
    async fn read(inner: &Arc<Inner>) -> Result<Option<Self>> {
        let progress = &inner.statements.backfill.progress;
        let read = inner.run(Scope::AutoCommit, progress, Arguments::default);
        let rows = match read.await {
            Err(error) if lacks_privilege(&error) => return Ok(None),
            result => result?,
        };
        let Some(row) = rows.first() else {
            return Ok(None);
        };
        Ok(Some(Self {
            after: get(row, "after_run")?,
            last: get(row, "last_run")?,
            locked: get(row, "locked")?,
            examples: get(row, "examples")?,
            can_run: get(row, "can_run")?,
        }))
    }

    fn error(&self) -> Error {
        let mut left = Vec::new();
        if self.locked > 0 {
            left.push(format!(
                "{} whose job is locked by another transaction (ids include {})",
                self.locked, self.examples
            ));
        }
        if self.after < self.last {
            left.push(format!(
                "those with ids {} to {}",
                self.after + 1,
                self.last
            ));
        }
        let advice = if !self.can_run {
            "run `alkstore migrate` with write access"
        } else if self.locked > 0 {
            "run `alkstore migrate` again after that transaction ends"
        } else {
            "another process may be indexing them, so run `alkstore migrate` again later"
        };
        let left = left.join(", and ");
        Error::transient(
            format!("the upgrade has not indexed these suspended workflows yet: {left}"),
            advice,
        )
    }
}

impl Postgres {
    /// Fails with a description of what is left if an upgrade hasn't indexed all suspended
    /// workflows yet. This is for `alkstore migrate --dry-run`, and not part of the stable API.
    #[doc(hidden)]
    pub async fn check_backfill(&self) -> Result<()> {
        match Remaining::read(self.inner()).await? {
            Some(remaining) => Err(remaining.error()),
            None => Ok(()),
        }
    }

    /// Indexes the remaining suspended workflows, or waits while another process does. Fails if
    /// nobody makes progress for the operation timeout. This is for `alkstore migrate`, and not
    /// part of the stable API.
    #[doc(hidden)]
    pub async fn finish_backfill(&self) -> Result<()> {
        let inner = self.inner();
        let mut previous = None;
        let mut last_progress = Instant::now();
        while let Some(remaining) = Remaining::read(inner).await? {
            let position = Some((remaining.after, remaining.locked));
            if position != previous {
                previous = position;
                last_progress = Instant::now();
            } else if last_progress.elapsed() >= inner.settings.operation_timeout {
                return Err(remaining.error());
            }
            let can_continue =
                remaining.can_run && run_batch(inner).await?.as_deref() == Some("more");
            if !can_continue {
                sleep(LOCKED_PAUSE).await;
            }
        }
        Ok(())
    }
}

impl Schema {
    pub(crate) async fn backfill(&self, inner: &Arc<Inner>) {
        if let Err(error) = run_batches(inner).await {
            tracing::warn!(schema = self.name, error = %format_args!("{error:#}"), "some suspended workflows are not listed yet: run `alkstore migrate`");
        }
    }
}

async fn run_batches(inner: &Arc<Inner>) -> Result<()> {
    let mut retries = 0;
    loop {
        match run_batch(inner).await?.as_deref() {
            Some("more") => {}
            Some("locked") if retries < LOCKED_RETRIES => {
                retries += 1;
                sleep(LOCKED_PAUSE).await;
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

/// Returns the result of `backfill_suspensions`.
async fn run_batch(inner: &Arc<Inner>) -> Result<Option<String>> {
    let batch = &inner.statements.backfill.batch;
    let rows = inner
        .run(Scope::AutoCommit, batch, Arguments::default)
        .await?;
    rows.first().map(|row| get(row, "state")).transpose()
}
