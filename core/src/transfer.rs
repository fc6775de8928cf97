//! Moving everything that is stored to another database, which may have another engine.

mod export;
mod file;
mod import;

use crate::engine::{Engine, Record};
use crate::error::Result;
use crate::store::Store;

pub use export::Export;
pub use file::{ExportFileError, ExportReader, ExportWriter};
pub use import::Import;

/// Numbers of the entries that a copy has written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Copied {
    /// Number of jobs, live, dead and done.
    pub jobs: u64,
    /// Number of events.
    pub events: u64,
    /// Number of saved offsets, locks, schedules, keys, policies, pauses, fan-ins, their ended members, steps and signals.
    pub others: u64,
}

impl Copied {
    fn add(&mut self, records: &[Record]) {
        for record in records {
            match record {
                Record::Job(_) | Record::ExtendedJob(_) => self.jobs += 1,
                Record::Event(_) => self.events += 1,
                Record::Stream(_) | Record::LastIds(_) => {}
                _ => self.others += 1,
            }
        }
    }
}

/// A copy of a database to another one, see [`Store::copy_to`].
#[derive(Debug)]
pub struct DatabaseCopy<E: Engine, F: Engine> {
    from: Store<E>,
    to: Import<F>,
    copied: Copied,
}

impl<E: Engine> Store<E> {
    /// Begins a copy of this database to an empty one, which may have another engine. Ids, offsets, fencing
    /// tokens, attempts, times and payloads stay as they are.
    ///
    /// `source` is a name for this database. A copy that was interrupted continues if it is started again
    /// with the same name.
    ///
    /// Copy the events first, with [`DatabaseCopy::copy_events`], while the service runs. Then stop whatever writes to
    /// this database, and call [`DatabaseCopy::finish`]. Changes during that call are copied or not.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument) if the target has entries that are not of
    /// such a copy; [`Error::InvalidName`](crate::Error::InvalidName) for `source`;
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// A dropped call may have marked the target as one that is being written.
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
        Ok(DatabaseCopy {
            from: self.clone(),
            to: target.import(source).await?,
            copied: Copied::default(),
        })
    }
}

impl<E: Engine, F: Engine> DatabaseCopy<E, F> {
    /// Copies the events that were published since the last call, and returns the numbers of the whole copy.
    /// `progress` gets them after each page.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database). Another call continues.
    ///
    /// # Cancel safety
    ///
    /// A dropped call has copied some of the events. Another call continues.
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

    /// Copies everything else, and the events since the last [`DatabaseCopy::copy_events`]. Afterwards the target is
    /// complete.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database). Begin the copy again with the same name.
    ///
    /// # Cancel safety
    ///
    /// After a dropped call, begin the copy again with the same name.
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
