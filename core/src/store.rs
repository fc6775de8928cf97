//! The store: an open database.

pub(crate) mod cancels;
mod clock;
mod points;
pub(crate) mod turns;
pub(crate) mod waiters;
mod writes;

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use crate::batch::Lanes;
use crate::boxed::BoxedEngine;
use crate::engine::log::EndLog;
use crate::engine::{Background, Engine, Open};
use crate::error::{Error, Result};
use crate::headers::Headers;
use crate::seam::Seam;
use cancels::Cancels;
use turns::Turns;
use waiters::Waiters;

/// An open database. Cheap to clone.
///
/// `Store<Sqlite>` and `Store<Postgres>` dispatch statically. [`BoxedStore`] is the same type for
/// code that does not name an engine.
///
/// | mechanism | methods |
/// |---|---|
/// | open and close | [`open`](Store::open), [`new`](Store::new), [`boxed`](Store::boxed), [`close`](Store::close) |
/// | transaction | [`begin_tx`](Store::begin_tx), [`with_tx`](Store::with_tx), [`join_tx`](Store::join_tx) |
/// | queue, outbox | [`queue`](Store::queue), [`outbox`](Store::outbox) |
/// | stream | [`stream`](Store::stream) |
/// | notify | [`notify`](Store::notify), [`listen`](Store::listen) |
/// | lock | [`run_locked`](Store::run_locked), [`try_lock`](Store::try_lock) |
/// | scheduler | [`schedule`](Store::schedule), [`unschedule`](Store::unschedule), [`run_schedules`](Store::run_schedules) |
/// | one schedule | [`pause_schedule`](Store::pause_schedule), [`resume_schedule`](Store::resume_schedule), [`run_schedule`](Store::run_schedule) |
/// | worker | [`worker`](Store::worker) |
/// | operating | [`stats`](Store::stats), [`ping`](Store::ping), [`copy_to`](Store::copy_to), [`export`](Store::export), [`import`](Store::import) |
///
/// Dropping the last clone, handles and receivers included, stops the engine's background work.
#[derive(Debug)]
pub struct Store<E> {
    engine: E,
    shared: Arc<Shared>,
    context: Option<Context>,
    payload_limit: usize,
}

/// State that all clones of a store share.
#[derive(Debug)]
struct Shared {
    closed: AtomicBool,
    background: Background,
    lanes: Arc<Lanes>,
    turns: Turns,
    ends: EndLog,
    waiters: Waiters,
    cancels: Cancels,
    seam: OnceLock<Arc<Seam>>,
}

/// A function that adds headers, see [`Store::with_headers`].
#[derive(Clone)]
struct Context(Arc<dyn Fn(&mut Headers) + Send + Sync>);

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Context")
    }
}

/// A store over a type-erased engine, for code that does not name one. Created by [`Store::boxed`].
///
/// It has every method of a [`Store`]. A call costs one more allocation and one virtual call.
///
/// ```
/// use alkstore::{BoxedStore, EnqueueOpts, QueueOpts, Result};
///
/// async fn greet(store: &BoxedStore) -> Result<()> {
///     let mail = store.queue("mail", QueueOpts::default())?;
///     mail.enqueue(&"hello", EnqueueOpts::default()).await?;
///     Ok(())
/// }
/// ```
pub type BoxedStore = Store<BoxedEngine>;

impl<E: Engine> Clone for Store<E> {
    fn clone(&self) -> Self {
        Self {
            engine: self.engine.clone(),
            shared: Arc::clone(&self.shared),
            context: self.context.clone(),
            payload_limit: self.payload_limit,
        }
    }
}

impl<E: Engine> Store<E> {
    /// Creates a store over an engine that was opened with its own options.
    ///
    /// ```
    /// # use alkstore::{Engine, Store};
    /// fn service<E: Engine>(engine: E) -> Store<E> {
    ///     Store::new(engine)
    /// }
    /// ```
    pub fn new(engine: E) -> Self {
        let background = engine.background().unwrap_or_default();
        let shared = Shared {
            closed: AtomicBool::new(false),
            lanes: Arc::new(Lanes::new(background.clone())),
            background,
            ends: EndLog::default(),
            waiters: Waiters::default(),
            cancels: Cancels::default(),
            seam: OnceLock::new(),
            turns: Turns::new(engine.max_transactions()),
        };
        Self {
            engine,
            shared: Arc::new(shared),
            context: None,
            payload_limit: crate::payload::DEFAULT_LIMIT,
        }
    }

    /// Opens a database by its URL or path and migrates its schema. Many processes may do so at
    /// once.
    ///
    /// # Errors
    ///
    /// [`Error::Database`] if the database cannot be opened, or if its schema is newer than this
    /// library, which then changes nothing. [`Error::InvalidArgument`] for a target that the engine
    /// does not support.
    ///
    /// # Cancel safety
    ///
    /// A dropped call may have migrated the schema.
    ///
    /// ```
    /// # use alkstore::{Open, Result, Store};
    /// # async fn example<Sqlite: Open>() -> Result<()> {
    /// let store = Store::<Sqlite>::open("app.db").await?;
    /// # Ok(()) }
    /// ```
    pub async fn open(target: &str) -> Result<Self>
    where
        E: Open,
    {
        E::open(target).await.map(Self::new)
    }

    /// Returns the engine.
    #[must_use]
    pub fn engine(&self) -> &E {
        &self.engine
    }

    /// Erases the engine's type. Closing either store closes both.
    ///
    /// ```
    /// # use alkstore::{BoxedStore, Engine, Store};
    /// fn erase<E: Engine>(store: Store<E>) -> BoxedStore {
    ///     store.boxed()
    /// }
    /// ```
    #[must_use]
    pub fn boxed(self) -> BoxedStore {
        Store {
            engine: BoxedEngine::new(self.engine),
            shared: self.shared,
            context: self.context,
            payload_limit: self.payload_limit,
        }
    }

    /// Returns the store with a function that adds headers to each job, message and event that it
    /// enqueues or publishes, such as the context of the current trace. Headers that the call itself
    /// gives are there already, and can be changed. Clones made before stay as they are.
    ///
    /// ```
    /// # use alkstore::{Engine, Store};
    /// # fn current_traceparent() -> String { String::new() }
    /// # fn example<E: Engine>(store: Store<E>) {
    /// let store = store.with_headers(|headers| {
    ///     headers.insert("traceparent", current_traceparent());
    /// });
    /// # }
    /// ```
    #[must_use]
    pub fn with_headers(mut self, add: impl Fn(&mut Headers) + Send + Sync + 'static) -> Self {
        self.context = Some(Context(Arc::new(add)));
        self
    }

    /// Returns the store with another limit for new payloads: an encoded payload of `bytes` bytes or more
    /// is refused with [`Error::PayloadTooLarge`]. The default is 256 MiB. SQLite and Postgres store
    /// less than 1 GB in a row.
    ///
    /// Stored payloads of any size are still read, requeued and copied. Clones and handles made before
    /// keep their limit.
    ///
    /// ```
    /// # use alkstore::{Engine, Store};
    /// # fn example<E: Engine>(store: Store<E>) {
    /// let store = store.with_payload_limit(16 << 20);
    /// # }
    /// ```
    #[must_use]
    pub fn with_payload_limit(mut self, bytes: usize) -> Self {
        self.payload_limit = bytes;
        self
    }

    pub(crate) fn payload_limit(&self) -> usize {
        self.payload_limit
    }

    /// Encodes the headers of a call, with those that the store adds.
    #[inline]
    pub(crate) fn headers(&self, given: &Headers) -> Result<Option<String>> {
        match &self.context {
            None => given.encode(),
            Some(Context(add)) => {
                let mut headers = given.clone();
                add(&mut headers);
                headers.encode()
            }
        }
    }

    /// Closes the store and all its clones. Idempotent.
    ///
    /// It first waits for the cleanup after dropped calls, which release their locks and jobs: for up to five seconds,
    /// and for a dropped worker also for its [`abort_after`](crate::worker::Worker::abort_after).
    ///
    /// Then receivers end, and waiting operations finish or fail. Later operations return
    /// [`Error::Database`] with [`StoreClosed`](crate::StoreClosed) as its source.
    ///
    /// # Cancel safety
    ///
    /// A dropped call has closed the store; connections may still be closing.
    ///
    /// ```
    /// # use alkstore::{Engine, Store};
    /// # async fn example<E: Engine>(store: Store<E>) {
    /// store.close().await;
    /// assert!(store.is_closed());
    /// # }
    /// ```
    pub async fn close(&self) {
        let cleanups = self.shared.background.cleanups();
        if !self.is_closed() && !cleanups.is_empty() {
            let mut dropped = CloseOnDrop(Some(self));
            cleanups.ended().await;
            dropped.0 = None;
        }
        self.refuse_calls();
        self.engine.close().await;
        self.shared.background.close().await;
    }

    pub(crate) fn refuse_calls(&self) {
        self.shared.closed.store(true, Ordering::Release);
        self.shared.lanes.close();
    }

    /// Returns `true` after a call of [`Store::close`].
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.shared.closed.load(Ordering::Acquire)
    }

    pub(crate) fn lanes(&self) -> &Arc<Lanes> {
        &self.shared.lanes
    }

    pub(crate) fn background(&self) -> &Background {
        &self.shared.background
    }

    pub(crate) fn ends(&self) -> &EndLog {
        &self.shared.ends
    }

    pub(crate) fn waiters(&self) -> &Waiters {
        &self.shared.waiters
    }

    pub(crate) fn cancels(&self) -> &Cancels {
        &self.shared.cancels
    }

    pub(crate) fn turns(&self) -> &Turns {
        &self.shared.turns
    }

    /// Returns the engine, or an error if the store is closed. Every operation gets it here.
    #[inline]
    pub(crate) fn live(&self) -> Result<&E> {
        if self.is_closed() {
            Err(Error::store_closed())
        } else {
            Ok(&self.engine)
        }
    }
}

/// Closes a store whose close is dropped while it waits for cleanups.
struct CloseOnDrop<'s, E: Engine>(Option<&'s Store<E>>);

impl<E: Engine> Drop for CloseOnDrop<'_, E> {
    fn drop(&mut self) {
        if let Some(store) = self.0 {
            store.refuse_calls();
            let closing = store.clone();
            store
                .background()
                .spawn(async move { closing.close().await });
        }
    }
}
