//! Sending signals to workflows and inspecting their steps.
//!
//! Identifiers call a workflow a *run*. See `docs/decisions/workflows.md`.

use std::pin::pin;

use serde::Serialize;

use super::Queue;
use crate::engine::run::lacks_runs;
use crate::engine::{
    EXPORT_PAGE_BYTES, Engine, Job, NewSignal, RunAddress, RunPage, Scope, Signal, Step, Topic,
};
use crate::error::Result;
use crate::faults::Write;
use crate::store::Store;
use crate::tx::{HasConnection, Tx};
use crate::{name, payload};

/// Exclusive limit on the encoded size of a step's or signal's value, in bytes.
pub(crate) const VALUE_LIMIT: usize = 1 << 20;

impl<E: Engine> Queue<E> {
    /// Sends a signal to a workflow, whose handler receives it from
    /// [`Attempt::signal`](crate::worker::Attempt::signal).
    ///
    /// `id` is the job's id or its [workflow id](Job::run_id). If the queue has no such live job,
    /// this stores nothing and returns `false`. Prefer [`Workflow::signal`](crate::Workflow::signal),
    /// which is typed and also reaches a dead workflow.
    ///
    /// If the handler isn't waiting for `name` yet, the signal is kept until it does. Every call
    /// sends a separate signal. Unconsumed signals are deleted with the job.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidName`](crate::Error::InvalidName) if `name` is invalid.
    /// - [`Error::Codec`](crate::Error::Codec) if the value can't be encoded.
    /// - [`Error::PayloadTooLarge`](crate::Error::PayloadTooLarge) if the encoded value is 1 MiB or
    ///   more.
    /// - [`Error::Database`](crate::Error::Database) if the database call fails or the engine
    ///   doesn't support workflows.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the signal may or may not have been sent.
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
        self.send_signal(RunAddress::Id(id), name, &encode_signal(name, value)?)
            .await
    }

    /// Like [`Queue::signal`], but finds the live job by its unique key.
    ///
    /// # Errors
    ///
    /// Same as [`Queue::signal`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the signal may or may not have been sent.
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
        self.send_signal(RunAddress::Key(key), name, &encode_signal(name, value)?)
            .await
    }

    /// Like [`Queue::signal`], but as part of a transaction.
    ///
    /// This doesn't lock the job, so the job may finish before the transaction commits.
    ///
    /// # Errors
    ///
    /// Same as [`Queue::signal`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it completes, the transaction can only be rolled back.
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
        self.send_signal_tx(tx, RunAddress::Id(id), name, &encode_signal(name, value)?)
            .await
    }

    /// Like [`Queue::signal_unique`], but as part of a transaction.
    ///
    /// # Errors
    ///
    /// Same as [`Queue::signal`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it completes, the transaction can only be rolled back.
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
        self.send_signal_tx(tx, RunAddress::Key(key), name, &encode_signal(name, value)?)
            .await
    }

    async fn send_signal(&self, to: RunAddress<'_>, name: &str, value: &[u8]) -> Result<bool> {
        let call = pin!(self.signal_in(self.engine_if_open()?, Scope::AutoCommit, to, name, value));
        self.store.with_fault_point(Write::Signal, call).await
    }

    async fn send_signal_tx<C: HasConnection<E::Conn>>(
        &self,
        tx: &mut Tx<E, C>,
        to: RunAddress<'_>,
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
        to: RunAddress<'_>,
        name: &str,
        value: &[u8],
    ) -> Result<bool> {
        if !engine.has_runs() {
            return Err(lacks_runs());
        }
        let queue = &*self.name;
        let mut tried = None;
        // The job may finish between the lookup and the send, passing its key to a rerun. In that
        // case, look the key up again and signal the new job.
        loop {
            let found = match to {
                RunAddress::Id(id) => Some(id),
                RunAddress::Key(key) => engine.find_unique(scope.reborrow(), queue, key).await?,
            };
            let Some(id) = found.filter(|id| Some(*id) != tried) else {
                return Ok(false);
            };
            let signal = NewSignal {
                queue,
                id,
                name,
                value,
                reaches_dead: false,
            };
            if engine.send_signal(scope.reborrow(), &signal).await? {
                return Ok(true);
            }
            tried = Some(id);
        }
    }
}

pub(super) fn encode_signal<V: Serialize + ?Sized>(name: &str, value: &V) -> Result<Vec<u8>> {
    name::check_local(name)?;
    payload::encode(value, VALUE_LIMIT)
}

impl<E: Engine> Store<E> {
    /// Returns a workflow's recorded steps in order, including waits that are still in progress.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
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

    /// Reads all steps. The flag is `true` if that took one query, so they are from one snapshot.
    pub(crate) async fn read_steps(&self, job: &Job) -> Result<(Vec<Step>, bool)> {
        let mut page = RunPage::of(job);
        let mut steps = Vec::new();
        loop {
            let is_first = steps.is_empty();
            let more = self.engine_if_open()?.list_steps(page).await?;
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

    /// Returns a workflow's oldest unconsumed signals. The list stops after 1000 signals or 4 MiB
    /// of values.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database).
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    ///
    /// ```
    /// # use alkstore::{Engine, Job, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>, checkout: Job) -> Result<()> {
    /// let unconsumed = store.signals(&checkout).await?.len();
    /// # Ok(()) }
    /// ```
    pub async fn signals(&self, job: &Job) -> Result<Vec<Signal>> {
        self.engine_if_open()?.list_signals(RunPage::of(job)).await
    }
}
