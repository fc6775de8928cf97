//! The trait for engines that tests can run on.

use alkstore::Engine;
use alkstore::testing::Clock;

/// Any error.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// An engine that can be named in `#[alkstore_test::test(engines(…))]`.
///
/// Implement it for your own engine. To test on somebody else's, or on one of ours with other
/// options, implement it for a new type:
///
/// ```no_run
/// use alkstore::{Engine, SECOND, testing::Clock};
/// use alkstore_sqlite::{Sqlite, SqliteOptions};
/// use alkstore_test::{BoxError, TestDb, TestEngine};
///
/// struct Impatient;
///
/// impl TestEngine for Impatient {
///     type Engine = Sqlite;
///     type Database = <Sqlite as TestEngine>::Database;
///
///     async fn create_database() -> Result<(Self::Database, String), BoxError> {
///         Sqlite::create_database().await
///     }
///
///     async fn open(_: &Self::Database, url: &str, clock: &Clock) -> alkstore::Result<Sqlite> {
///         SqliteOptions::new().busy_timeout(SECOND).clock(clock).open(url).await
///     }
/// }
///
/// #[alkstore_test::test(engines(postgres, Impatient))]
/// async fn the_database_answers<E: Engine>(db: TestDb<E>) -> alkstore::Result<()> {
///     db.store().ping().await
/// }
/// # fn main() {}
/// ```
#[diagnostic::on_unimplemented(
    message = "tests can't run on `{Self}`",
    note = "use `engines(sqlite, postgres)`, or implement `alkstore_test::TestEngine` for this type"
)]
pub trait TestEngine: 'static {
    /// The engine that the tests get.
    type Engine: Engine;

    /// Deletes the database when it is dropped. By then the test's stores are closed, and no Tokio
    /// runtime is running on this thread.
    type Database: Send + Sync + 'static;

    /// Creates a database for one test, and returns it with its URL.
    ///
    /// # Errors
    ///
    /// An error or a panic fails the test.
    fn create_database() -> impl Future<Output = Result<(Self::Database, String), BoxError>>;

    /// Opens the database, with an engine that reads this clock. A test can open it several times.
    ///
    /// # Errors
    ///
    /// An error of the first call fails the test. [`TestDb::open`](crate::TestDb::open) returns the others.
    fn open(
        database: &Self::Database,
        url: &str,
        clock: &Clock,
    ) -> impl Future<Output = alkstore::Result<Self::Engine>> + Send;
}
