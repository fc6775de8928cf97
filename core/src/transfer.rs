//! Exporting, importing and copying a database.
//!
//! Engines lay out their tables differently, so data moves as pages of engine-neutral records. A
//! copy is an export fed straight into an import. Ids, offsets and fencing tokens are preserved,
//! because handlers and external systems rely on them. See `docs/decisions/operating.md`.

mod export;
mod file;
mod import;
mod target;

use crate::engine::{Engine, Record};
use crate::error::Result;
use crate::store::Store;

pub use export::Export;
pub use file::{ExportFileError, ExportReader, ExportWriter};
pub use import::Import;

/// How many entries a copy has written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Copied {
    /// Number of jobs, live, dead and done.
    pub jobs: u64,
    /// Number of events.
    pub events: u64,
    /// Number of other entries, such as saved offsets, locks, schedules, unique keys, policies,
    /// pauses, fan-ins and their finished members, steps and signals.
    pub others: u64,
}

impl Copied {
    fn add(&mut self, records: &[Record]) {
        for record in records {
            match record {
                Record::Job(_) | Record::ExtendedJob(_) => self.jobs += 1,
                Record::Event(_) => self.events += 1,
                Record::Stream(_) | Record::LastIds(_) | Record::StepKeySalt { .. } => {}
                _ => self.others += 1,
            }
        }
    }
}

/// A database copy in progress, started by [`Store::copy_to`].
#[derive(Debug)]
pub struct DatabaseCopy<E: Engine, F: Engine> {
    from: Store<E>,
    to: Import<F>,
    copied: Copied,
}

/// # Copying to another database
impl<E: Engine> Store<E> {
    /// Starts copying this database to an empty one, which may use a different engine.
    ///
    /// Ids, offsets, fencing tokens, attempt counts, timestamps, payloads and
    /// [step keys](crate::worker::Attempt::step_key) are preserved.
    ///
    /// `source` is a name of your choice for this database. To resume an interrupted copy, call
    /// this method again with the same name.
    ///
    /// To minimize downtime, first call [`DatabaseCopy::copy_events`] while the service is running.
    /// Then stop all writers and call [`DatabaseCopy::finish`]. Changes made during `finish` may be
    /// missed.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidArgument`](crate::Error::InvalidArgument) if the target contains anything
    ///   other than an unfinished copy with the same name, or if it has had jobs and the copy would
    ///   change its step keys.
    /// - [`Error::InvalidName`](crate::Error::InvalidName) if `source` is not a valid name.
    /// - [`Error::Database`](crate::Error::Database) if a database call fails.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the target may already be marked as having an unfinished copy.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<Sqlite: Engine, Postgres: Engine>(
    /// #     old: Store<Sqlite>,
    /// #     new: Store<Postgres>,
    /// # ) -> Result<()> {
    /// let copy = old.copy_to(&new, "app.db").await?;
    /// let copied = copy.finish(|_| ()).await?;
    /// println!("{} jobs and {} events", copied.jobs, copied.events);
    /// # Ok(()) }
    /// ```
    pub async fn copy_to<F: Engine>(
        &self,
        target: &Store<F>,
        source: &str,
    ) -> Result<DatabaseCopy<E, F>> {
        // Pass the salt on now, because the target's workers may get a job while events are copied.
        let salt = export::salt_of(self.engine_if_open()?).await?;
        let to = target.import(source).await?;
        to.set_salt(salt).await?;
        Ok(DatabaseCopy {
            from: self.clone(),
            to,
            copied: Copied::default(),
        })
    }
}

impl<E: Engine, F: Engine> DatabaseCopy<E, F> {
    /// Copies the events that the target doesn't have yet, and returns this copy's running totals.
    /// Calls `progress` with the totals after each page.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if a database call fails. Call again to resume.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, some events may have been copied. Call again to resume.
    ///
    /// ```
    /// # use alkstore::{DatabaseCopy, Engine, Result};
    /// # async fn example<E: Engine, F: Engine>(mut copy: DatabaseCopy<E, F>) -> Result<()> {
    /// let copied = copy.copy_events(|so_far| println!("{} events", so_far.events)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn copy_events(&mut self, progress: impl FnMut(Copied) + Send) -> Result<Copied> {
        let events = self.from.export().only_events();
        self.write(events, progress).await
    }

    /// Completes the copy by writing everything that [`DatabaseCopy::copy_events`] hasn't,
    /// including any newer events.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if a database call fails. To resume, call
    /// [`Store::copy_to`] again with the same name.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, call [`Store::copy_to`] again with the same name to resume.
    ///
    /// ```
    /// # use alkstore::{DatabaseCopy, Engine, Result};
    /// # async fn example<E: Engine, F: Engine>(copy: DatabaseCopy<E, F>) -> Result<()> {
    /// let copied = copy.finish(|so_far| println!("{} jobs", so_far.jobs)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn finish(mut self, progress: impl FnMut(Copied) + Send) -> Result<Copied> {
        let all = self.from.export();
        let copied = self.write(all, progress).await?;
        self.to.finish().await?;
        Ok(copied)
    }

    async fn write(
        &mut self,
        export: Export<E>,
        mut progress: impl FnMut(Copied) + Send,
    ) -> Result<Copied> {
        let mut export = export.after_events(self.to.heads().await?);
        while let Some(records) = export.next().await? {
            self.to.write(&records).await?;
            self.copied.add(&records);
            progress(self.copied);
        }
        Ok(self.copied)
    }
}
