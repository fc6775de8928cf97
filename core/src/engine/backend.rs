//! Connections, transactions, and opening.

use std::any::Any;
use std::future::Future;
use std::time::Duration;

use smallvec::SmallVec;

use crate::background::Background;
use crate::engine::{ClaimId, Engine, NewStep};
use crate::error::{Error, Result};
use crate::wake::TopicSet;

/// A result for each item of a slice; for a single item it takes no allocation.
///
/// ```
/// use alkstore::engine::Results;
///
/// let ids: Results<i64> = [7].into_iter().collect();
/// assert!(!ids.spilled());
/// ```
pub type Results<T> = SmallVec<[T; 1]>;

/// Returns the result of a call with one item.
#[inline]
pub(crate) fn only<T: Copy>(results: Results<T>) -> Result<T> {
    match results.first() {
        Some(result) => Ok(*result),
        None => Err(no_result()),
    }
}

#[cold]
fn no_result() -> Error {
    Error::database("the engine broke its contract", "no result for an item")
}

/// Maximum number of jobs in one step of a sweep, and of events in one step of a trim. An engine
/// takes fewer where that many would hold up other writers.
pub const MAX_PER_STEP: i64 = 1000;

/// Number of bytes after which a page of an export ends.
pub const EXPORT_PAGE_BYTES: i64 = 4 << 20;

/// The transaction that an operation runs in.
#[derive(Debug)]
pub enum Scope<'c, C: ?Sized> {
    /// A transaction of its own, committed before the operation returns.
    AutoCommit,
    /// The open transaction of this connection. Its owner commits.
    InTx(&'c mut C),
}

impl<C: ?Sized> Scope<'_, C> {
    /// Returns the same scope for one of several operations.
    pub(crate) fn reborrow(&mut self) -> Scope<'_, C> {
        match self {
            Self::AutoCommit => Scope::AutoCommit,
            Self::InTx(connection) => Scope::InTx(connection),
        }
    }
}

/// A transaction that the engine began. Dropping it rolls it back.
pub trait Transaction: Send + Sized + 'static {
    /// The driver's connection.
    type Conn: ?Sized + Send + 'static;

    /// Returns the connection that the transaction runs on.
    fn conn(&mut self) -> &mut Self::Conn;

    /// Fails if the transaction is no longer open because the database or the application's SQL
    /// ended it. Called before each operation, so it must not cost a round trip.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) with the reason.
    fn check_open(&self) -> Result<()> {
        Ok(())
    }

    /// Makes the ack of a job without a unique key part of the commit, which saves a round trip. The commit
    /// then fails and rolls back unless the claim holds. Returns `false`, the default, if the engine cannot do
    /// that: the store then acks before the commit.
    fn ack_with_commit(&mut self, _claim: &ClaimId<'_>) -> bool {
        false
    }

    /// Makes a step that has its value part of the commit, as [`Transaction::ack_with_commit`] does an ack: the commit then
    /// fails and rolls back unless the claim holds. Returns `false`, the default, to have the store save it before the commit.
    fn step_with_commit(&mut self, _step: &NewStep<'_>) -> bool {
        false
    }

    /// Commits, then wakes the topics in `wakes` unless the database itself does.
    ///
    /// A dropped future leaves the transaction wholly committed or wholly rolled back.
    fn commit(self, wakes: TopicSet) -> impl Future<Output = Result<()>> + Send;

    /// Rolls back, and returns once that is done.
    fn rollback(self) -> impl Future<Output = Result<()>> + Send;
}

/// The connections of an engine.
pub trait Backend: Clone + Send + Sync + 'static {
    /// The driver's connection, which business SQL runs on.
    type Conn: ?Sized + Send + 'static;
    /// A transaction of the engine's own.
    type Tx: Transaction<Conn = Self::Conn>;

    /// Begins a transaction that may write.
    fn begin(&self) -> impl Future<Output = Result<Self::Tx>> + Send;

    /// Returns the connection behind a value that an application passed to a boxed store: the
    /// connection itself, or the driver's transaction or pooled connection around it.
    fn downcast(connection: &mut (dyn Any + Send)) -> Option<&mut Self::Conn>;

    /// Returns `connection` itself as a boxed store hands it out.
    fn upcast(connection: &mut Self::Conn) -> &mut (dyn Any + Send);

    /// Returns `true` if the wakes of all processes arrive, and `false` if this process has to read
    /// again at [`Backend::reread_interval`] to notice changes by others.
    fn hears_all_wakes(&self) -> bool {
        true
    }

    /// Returns the runtime of the engine's background work, which the store then uses for its own. By
    /// default the store starts one.
    fn background(&self) -> Option<Background> {
        None
    }

    /// Returns the number of transactions that can be open at the same time; `None`, the default, is no
    /// limit. Handlers of workers take turns within it.
    fn max_transactions(&self) -> Option<usize> {
        None
    }

    /// Returns `true` while no lease can be extended or taken over, because a transaction holds the only
    /// writer. See [`LeaseClock`](crate::engine::LeaseClock).
    fn leases_are_paused(&self) -> bool {
        false
    }

    /// Returns the longest delay that a lost wake may cause.
    fn reread_interval(&self) -> Duration;

    /// Closes the receivers, stops background work and closes connections. Idempotent.
    fn close(&self) -> impl Future<Output = ()> + Send;
}

/// An engine that can be opened by a URL or a path.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be opened by a URL",
    note = "a `BoxedStore` is opened by `Drivers`, which knows the engines of the application"
)]
pub trait Open: Engine {
    /// URL schemes of the engine, without `:`; the empty one stands for a path.
    const SCHEMES: &'static [&'static str];

    /// Opens the database and migrates its schema.
    fn open(target: &str) -> impl Future<Output = Result<Self>> + Send;
}

/// The scheme of a URL: what stands before the first `:`, or the empty text if the target is no
/// URL. A single letter is the drive of a path. Schemes ignore case.
///
/// ```
/// use alkstore::engine::scheme;
///
/// assert_eq!(scheme("postgres://app@db/app"), "postgres");
/// assert_eq!(scheme("data/app.db"), "");
/// ```
#[must_use]
pub fn scheme(target: &str) -> &str {
    let Some((before, _)) = target.split_once(':') else {
        return "";
    };
    let of_scheme = |byte: u8| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte);
    let is_scheme = before.len() > 1
        && before.starts_with(|first: char| first.is_ascii_alphabetic())
        && before.bytes().all(of_scheme);
    if is_scheme { before } else { "" }
}

/// Returns a URL as errors show it: the scheme, the host and the path. If it is not clear where the login ends,
/// because the password has reserved characters, only the scheme is left.
///
/// ```
/// use alkstore::engine::without_login;
///
/// assert_eq!(without_login("postgres://app:secret@db/app?ssl=x"), "postgres://…@db/app");
/// assert_eq!(without_login("postgres://app:se?cret@db/app"), "postgres://…");
/// ```
#[must_use]
pub fn without_login(url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let address = rest.split(['?', '#']).next().unwrap_or_default();
    let shown = match address.split_once('@') {
        _ if rest.matches('@').count() != address.matches('@').count() => "…".to_owned(),
        Some((_, address)) if !address.contains('@') => format!("…@{address}"),
        Some(_) => "…".to_owned(),
        None => address.to_owned(),
    };
    match scheme {
        "" => shown,
        scheme => format!("{scheme}://{shown}"),
    }
}
