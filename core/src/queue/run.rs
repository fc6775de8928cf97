//! Runs from outside of their handlers: sending signals, and reading steps.

use std::pin::pin;

use serde::Serialize;

use super::Queue;
use crate::engine::run::lacks_runs;
use crate::engine::{
    EXPORT_PAGE_BYTES, Engine, Job, NewSignal, RunPage, Scope, Signal, Step, Topic,
};
use crate::error::Result;
use crate::seam::Write;
use crate::store::Store;
use crate::tx::{HasConnection, Tx};
use crate::{name, payload};

/// Size from which the encoded value of a step or a signal is refused.
pub(crate) const VALUE_LIMIT: usize = 1 << 20;

/// The job that a signal is for.
#[derive(Clone, Copy)]
enum Address<'a> {
    Id(i64),
    Key(&'a str),
}

impl<E: Engine> Queue<E> {
    /// Sends a signal to a job, whose handler gets it from [`Attempt::signal`](crate::worker::Attempt::signal): now if it
    /// waits for this name, and otherwise when it does. `id` is that of the job, or of its [run](Job::run_id). Returns `false`, and
    /// stores nothing, if the queue has no such live job.
    ///
    /// Each call is a signal of its own. One that no wait consumes goes with its job.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidName`](crate::Error::InvalidName); [`Error::Codec`](crate::Error::Codec);
    /// [`Error::PayloadTooLarge`](crate::Error::PayloadTooLarge) from 1 MiB on; [`Error::Database`](crate::Error::Database), also if the
    /// engine lacks runs.
    ///
    /// # Cancel safety
    ///
    /// A dropped call has sent the signal or has not.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(checkouts: Queue<E>, id: i64) -> Result<()> {
    /// let is_live = checkouts.signal(id, "paid", &250).await?;
    /// # Ok(()) }
    /// ```
    pub async fn signal<V>(&self, id: i64, name: &str, value: &V) -> Result<bool>
    where
        V: Serialize + Sync + ?Sized,
    {
        self.send_signal(Address::Id(id), name, &encode(name, value)?)
            .await
    }

    /// Does [`Queue::signal`] for the live job of a unique key.
    ///
    /// # Errors
    ///
    /// As for [`Queue::signal`].
    ///
    /// # Cancel safety
    ///
    /// A dropped call has sent the signal or has not.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result};
    /// # async fn example<E: Engine>(checkouts: Queue<E>) -> Result<()> {
    /// let is_live = checkouts.signal_unique("order 7", "paid", &250).await?;
    /// # Ok(()) }
    /// ```
    pub async fn signal_unique<V>(&self, key: &str, name: &str, value: &V) -> Result<bool>
    where
        V: Serialize + Sync + ?Sized,
    {
        name::check_local(key)?;
        self.send_signal(Address::Key(key), name, &encode(name, value)?)
            .await
    }

    /// Does [`Queue::signal`] with the commit of a transaction. That holds no lock on the job, which may end meanwhile.
    ///
    /// # Errors
    ///
    /// As for [`Queue::signal`].
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result, Tx};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>, checkouts: Queue<E>, id: i64) -> Result<()> {
    /// let is_live = checkouts.signal_tx(tx, id, "paid", &250).await?;
    /// # Ok(()) }
    /// ```
    pub async fn signal_tx<C, V>(
        &self,
        tx: &mut Tx<E, C>,
        id: i64,
        name: &str,
        value: &V,
    ) -> Result<bool>
    where
        C: HasConnection<E::Conn>,
        V: Serialize + Sync + ?Sized,
    {
        self.send_signal_tx(tx, Address::Id(id), name, &encode(name, value)?)
            .await
    }

    /// Does [`Queue::signal_unique`] with the commit of a transaction.
    ///
    /// # Errors
    ///
    /// As for [`Queue::signal`].
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the transaction can only be rolled back.
    ///
    /// ```
    /// # use alkstore::{Engine, Queue, Result, Tx};
    /// # async fn example<E: Engine>(tx: &mut Tx<E>, checkouts: Queue<E>) -> Result<()> {
    /// let is_live = checkouts.signal_unique_tx(tx, "order 7", "paid", &250).await?;
    /// # Ok(()) }
    /// ```
    pub async fn signal_unique_tx<C, V>(
        &self,
        tx: &mut Tx<E, C>,
        key: &str,
        name: &str,
        value: &V,
    ) -> Result<bool>
    where
        C: HasConnection<E::Conn>,
        V: Serialize + Sync + ?Sized,
    {
        name::check_local(key)?;
        self.send_signal_tx(tx, Address::Key(key), name, &encode(name, value)?)
            .await
    }

    async fn send_signal(&self, to: Address<'_>, name: &str, value: &[u8]) -> Result<bool> {
        let call = pin!(self.signal_in(self.live()?, Scope::AutoCommit, to, name, value));
        self.store.at_point(Write::Signal, call).await
    }

    async fn send_signal_tx<C: HasConnection<E::Conn>>(
        &self,
        tx: &mut Tx<E, C>,
        to: Address<'_>,
        name: &str,
        value: &[u8],
    ) -> Result<bool> {
        tx.wakes.add(Topic::queue(&self.name));
        tx.run(async |engine, scope| self.signal_in(engine, scope, to, name, value).await)
            .await
    }

    async fn signal_in(
        &self,
        engine: &E,
        mut scope: Scope<'_, E::Conn>,
        to: Address<'_>,
        name: &str,
        value: &[u8],
    ) -> Result<bool> {
        if !engine.has_runs() {
            return Err(lacks_runs());
        }
        let (queue, mut tried) = (&*self.name, None);
        // The end of a job gives its key to the next run.
        loop {
            let found = match to {
                Address::Id(id) => Some(id),
                Address::Key(key) => engine.find_unique(scope.reborrow(), queue, key).await?,
            };
            let Some(id) = found.filter(|id| Some(*id) != tried) else {
                return Ok(false);
            };
            let signal = NewSignal {
                queue,
                id,
                name,
                value,
            };
            if engine.send_signal(scope.reborrow(), &signal).await? {
                return Ok(true);
            }
            tried = Some(id);
        }
    }
}

fn encode<V: Serialize + ?Sized>(name: &str, value: &V) -> Result<Vec<u8>> {
    name::check_local(name)?;
    payload::encode(value, VALUE_LIMIT)
}

impl<E: Engine> Store<E> {
    /// Returns the steps of a job's run in their order, with the waits that have begun.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    ///
    /// ```
    /// # use alkstore::{Engine, Job, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>, checkout: Job) -> Result<()> {
    /// let is_charged = store.steps(&checkout).await?.iter().any(|step| step.name == "charge");
    /// # Ok(()) }
    /// ```
    pub async fn steps(&self, job: &Job) -> Result<Vec<Step>> {
        Ok(self.read_steps(job).await?.0)
    }

    /// Also returns whether they are from one snapshot.
    pub(crate) async fn read_steps(&self, job: &Job) -> Result<(Vec<Step>, bool)> {
        let (mut page, mut steps) = (RunPage::of(job), Vec::new());
        loop {
            let (is_first, more) = (steps.is_empty(), self.live()?.list_steps(page).await?);
            let bytes: usize = more.iter().map(Step::page_bytes).sum();
            let reaches = |count, limit| i64::try_from(count).is_ok_and(|count| count >= limit);
            let is_full = reaches(more.len(), page.limit) || reaches(bytes, EXPORT_PAGE_BYTES);
            steps.extend(more);
            match steps.last() {
                Some(last) if is_full => page.after.1 = last.number,
                _ => return Ok((steps, is_first)),
            }
        }
    }

    /// Returns the oldest signals for a job that no wait has consumed: up to 1000, and ending after 4 MiB of values.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// It only reads.
    ///
    /// ```
    /// # use alkstore::{Engine, Job, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>, checkout: Job) -> Result<()> {
    /// let unconsumed = store.signals(&checkout).await?.len();
    /// # Ok(()) }
    /// ```
    pub async fn signals(&self, job: &Job) -> Result<Vec<Signal>> {
        self.live()?.list_signals(RunPage::of(job)).await
    }
}
