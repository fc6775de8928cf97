//! Deprecated enqueue, signal and cancel methods. Each has the same errors and cancel safety as its
//! replacement, but rounds times as described on [`EnqueueOpts`].

#![allow(deprecated, reason = "this module defines the deprecated names")]

use std::iter::once;
use std::pin::pin;

use serde::Serialize;

use super::Queue;
use super::request::{Prepared, Request, Sent, Unique};
use super::typed::TypedQueue;
use super::workflow::history::encode_signal;
use crate::engine::workflow::lacks_runs;
use crate::engine::{Engine, Enqueued, NewSignal, OnConflict, RunAddress, Scope, Topic};
use crate::error::Result;
use crate::faults::Write;
use crate::name::{self, Names};
use crate::options::EnqueueOpts;
use crate::tx::{HasConnection, Tx};

impl<E: Engine> Queue<E> {
    /// Enqueues a job in a transaction, with this queue's options.
    #[doc(hidden)]
    #[deprecated(note = "use `job(…).send_tx(tx)` of a typed queue")]
    pub async fn enqueue_tx<P, T>(
        &self,
        tx: &mut Tx<E, T>,
        payload: &P,
        opts: EnqueueOpts,
    ) -> Result<i64>
    where
        P: Serialize + Sync + ?Sized,
        T: HasConnection<E::Conn>,
    {
        opts.check()?;
        let mut request = Request::of(&self.name, self.settings, &opts);
        request.other_header_fn = self.store.header_fn();
        let jobs = request.prepare(&tx.store, once(payload))?;
        Sent::of(jobs.send_tx(tx).await?)
    }

    /// Enqueues jobs with the same options in one commit.
    #[doc(hidden)]
    #[deprecated(note = "use `each(…).send()` of a typed queue")]
    pub async fn enqueue_batch<P>(&self, payloads: &[P], opts: EnqueueOpts) -> Result<Vec<i64>>
    where
        P: Serialize + Sync,
    {
        opts.check()?;
        let jobs =
            Request::of(&self.name, self.settings, &opts).prepare(&self.store, payloads.iter())?;
        Sent::of(jobs.send(&self.store).await?)
    }

    /// Enqueues a job unless its key is taken.
    #[doc(hidden)]
    #[deprecated(note = "use `job(…).unique(key, on_conflict).send()` of a typed queue")]
    pub async fn enqueue_unique<P>(
        &self,
        key: &str,
        payload: &P,
        opts: EnqueueOpts,
        on_conflict: OnConflict,
    ) -> Result<Enqueued>
    where
        P: Serialize + Sync + ?Sized,
    {
        let jobs = self.keyed(Names::Same(Some(key)), once(payload), &opts, on_conflict)?;
        Sent::of(jobs.send(&self.store).await?)
    }

    /// Enqueues jobs with keys in one commit.
    #[doc(hidden)]
    #[deprecated(note = "use `each(…).unique_by(key, on_conflict).send()` of a typed queue")]
    pub async fn enqueue_unique_batch<P>(
        &self,
        jobs: &[(&str, P)],
        opts: EnqueueOpts,
        on_conflict: OnConflict,
    ) -> Result<Vec<Enqueued>>
    where
        P: Serialize + Sync,
    {
        let keys = Names::Each(jobs.iter().map(|(key, _)| Some((*key).into())).collect());
        let jobs = self.keyed(
            keys,
            jobs.iter().map(|(_, payload)| payload),
            &opts,
            on_conflict,
        )?;
        Sent::of(jobs.send(&self.store).await?)
    }

    /// Enqueues a job with a key in a transaction. Unlike with `send_tx`, the handle's headers
    /// win over the transaction's.
    #[doc(hidden)]
    #[deprecated(note = "use `job(…).unique(key, on_conflict).send_tx(tx)` of a typed queue")]
    pub async fn enqueue_unique_tx<P, T>(
        &self,
        tx: &mut Tx<E, T>,
        key: &str,
        payload: &P,
        opts: EnqueueOpts,
        on_conflict: OnConflict,
    ) -> Result<Enqueued>
    where
        P: Serialize + Sync + ?Sized,
        T: HasConnection<E::Conn>,
    {
        let header_fn = tx.store.header_fn().cloned();
        let mut request = self.keyed_request(Names::Same(Some(key)), &opts, on_conflict)?;
        request.other_header_fn = header_fn.as_ref();
        let jobs = request.prepare(&self.store, once(payload))?;
        Sent::of(jobs.send_tx(tx).await?)
    }

    fn keyed<'a, 'p, P: Serialize + ?Sized + 'p>(
        &'a self,
        keys: Names<'a>,
        payloads: impl ExactSizeIterator<Item = &'p P>,
        opts: &'a EnqueueOpts,
        on_conflict: OnConflict,
    ) -> Result<Prepared<'a>> {
        self.keyed_request(keys, opts, on_conflict)?
            .prepare(&self.store, payloads)
    }

    fn keyed_request<'a>(
        &'a self,
        keys: Names<'a>,
        opts: &'a EnqueueOpts,
        on_conflict: OnConflict,
    ) -> Result<Request<'a>> {
        let mut request = Request::of(&self.name, self.settings, opts);
        request.unique = Some(Unique {
            keys,
            on_conflict,
            unique_for_s: opts.check_unique()?,
            longest_s: None,
        });
        Ok(request)
    }
}

impl<E: Engine> Queue<E> {
    /// Sends a signal to the live job with this id or [workflow id](crate::Job::run_id). If there
    /// is none, this stores nothing and returns `false`.
    ///
    /// Unlike the workflow handle, this never signals a dead or expired workflow, and it works on
    /// engines that lack workflow control.
    #[doc(hidden)]
    #[deprecated(since = "0.1.5", note = "use `workflow(id).signal_untyped(…)`")]
    pub async fn signal<V>(&self, id: i64, name: &str, value: &V) -> Result<bool>
    where
        V: Serialize + Sync + ?Sized,
    {
        self.send_signal(RunAddress::Id(id), name, &encode_signal(name, value)?)
            .await
    }

    /// Like [`Queue::signal`], but finds the live job by its unique key.
    #[doc(hidden)]
    #[deprecated(since = "0.1.5", note = "use `workflow_by_key(key).signal_untyped(…)`")]
    pub async fn signal_unique<V>(&self, key: &str, name: &str, value: &V) -> Result<bool>
    where
        V: Serialize + Sync + ?Sized,
    {
        name::check_local(key)?;
        self.send_signal(RunAddress::Key(key), name, &encode_signal(name, value)?)
            .await
    }

    /// Like [`Queue::signal`], but as part of a transaction.
    #[doc(hidden)]
    #[deprecated(since = "0.1.5", note = "use `workflow(id).signal_untyped_tx(…)`")]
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
    #[doc(hidden)]
    #[deprecated(
        since = "0.1.5",
        note = "use `workflow_by_key(key).signal_untyped_tx(…)`"
    )]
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

impl<E: Engine, T: Serialize + Sync> TypedQueue<E, T> {
    /// Enqueues jobs in one commit.
    #[doc(hidden)]
    #[deprecated(note = "use `each(…).send()`")]
    pub async fn enqueue_batch(&self, payloads: &[T], opts: EnqueueOpts) -> Result<Vec<i64>> {
        Queue::enqueue_batch(self, payloads, opts).await
    }

    /// Enqueues a job with a key.
    #[doc(hidden)]
    #[deprecated(note = "use `job(…).unique(key, on_conflict).send()`")]
    pub async fn enqueue_unique(
        &self,
        key: &str,
        payload: &T,
        opts: EnqueueOpts,
        on_conflict: OnConflict,
    ) -> Result<Enqueued> {
        Queue::enqueue_unique(self, key, payload, opts, on_conflict).await
    }

    /// Enqueues a job in a transaction.
    #[doc(hidden)]
    #[deprecated(note = "use `job(…).send_tx(tx)`")]
    pub async fn enqueue_tx<C: HasConnection<E::Conn>>(
        &self,
        tx: &mut Tx<E, C>,
        payload: &T,
        opts: EnqueueOpts,
    ) -> Result<i64> {
        Queue::enqueue_tx(self, tx, payload, opts).await
    }

    /// Enqueues a job with a key in a transaction.
    #[doc(hidden)]
    #[deprecated(note = "use `job(…).unique(key, on_conflict).send_tx(tx)`")]
    pub async fn enqueue_unique_tx<C: HasConnection<E::Conn>>(
        &self,
        tx: &mut Tx<E, C>,
        key: &str,
        payload: &T,
        opts: EnqueueOpts,
        on_conflict: OnConflict,
    ) -> Result<Enqueued> {
        Queue::enqueue_unique_tx(self, tx, key, payload, opts, on_conflict).await
    }
}

impl<E: Engine, T: HasConnection<E::Conn>> Tx<E, T> {
    /// Deletes a live job as part of this transaction.
    #[doc(hidden)]
    #[deprecated(note = "use `Queue::cancel_tx`")]
    pub async fn cancel_tx(&mut self, queue: &str, id: i64) -> Result<bool> {
        name::check_shared(queue)?;
        self.cancel(queue, id).await
    }

    /// Deletes the live job with this unique key as part of this transaction.
    #[doc(hidden)]
    #[deprecated(note = "use `Queue::cancel_unique_tx`")]
    pub async fn cancel_unique_tx(&mut self, queue: &str, key: &str) -> Result<bool> {
        name::check_shared(queue)?;
        self.cancel_key(queue, key).await
    }
}
