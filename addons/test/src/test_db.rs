//! A test's database.

use std::fmt;
use std::sync::Arc;

use alkstore::testing::Clock;
use alkstore::{BoxedEngine, Engine, Result, Store};
use futures::future::BoxFuture;

pub(crate) type Open<E> = dyn Fn() -> BoxFuture<'static, Result<Store<E>>> + Send + Sync;

/// One test's own database, with an open store and a stopped clock. Cheap to clone.
///
/// When the test ends, even by a panic, its stores are closed and the database is deleted.
pub struct TestDb<E = BoxedEngine> {
    pub(crate) store: Store<E>,
    pub(crate) clock: Clock,
    pub(crate) url: Arc<str>,
    pub(crate) open: Arc<Open<E>>,
}

impl<E: Engine> TestDb<E> {
    /// Returns the test's store.
    #[must_use]
    pub fn store(&self) -> &Store<E> {
        &self.store
    }

    /// Opens another store on the same database and clock, as a second instance of your service would.
    ///
    /// # Errors
    ///
    /// The same as [`Store::open`].
    ///
    /// # Cancel safety
    ///
    /// The same as [`Store::open`].
    ///
    /// ```
    /// # async fn example<E: alkstore::Engine>(db: alkstore_test::TestDb<E>) -> alkstore::Result<()> {
    /// let (one, two) = (db.store(), db.open().await?);
    /// assert!(one.try_lock("books", "one", 60).await?.is_some());
    /// assert!(two.try_lock("books", "two", 60).await?.is_none());
    /// # Ok(()) }
    /// ```
    pub async fn open(&self) -> Result<Store<E>> {
        (self.open)().await
    }

    /// Returns the stores' clock, which only moves when you [advance](Clock::advance) it.
    ///
    /// Your own SQL, and a store that you open by its [URL](Self::url), use real time.
    #[must_use]
    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Returns the database's URL, for your own pool or migrations. On SQLite it starts with
    /// `sqlite://`. On Postgres it is the server's URL, with the name of the test's database.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }
}

impl<E: Engine> Clone for TestDb<E> {
    fn clone(&self) -> Self {
        Self {
            store: self.store.clone(),
            clock: self.clock.clone(),
            url: Arc::clone(&self.url),
            open: Arc::clone(&self.open),
        }
    }
}

// The URL is left out, because it may contain a password.
impl<E> fmt::Debug for TestDb<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (f.debug_struct("TestDb").field("clock", &self.clock)).finish_non_exhaustive()
    }
}
