//! Write a test once, and run it on each of alkstore's engines.
//!
//! ```no_run
//! use alkstore::{Engine, HOUR, QueueDef};
//! use alkstore_test::TestDb;
//!
//! const REMINDERS: QueueDef<i64> = QueueDef::new("reminders");
//!
//! #[alkstore_test::test]
//! async fn a_reminder_waits_for_an_hour<E: Engine>(db: TestDb<E>) -> anyhow::Result<()> {
//!     let reminders = db.store().queue_of(REMINDERS);
//!     reminders.job(&7).delay(HOUR).send().await?;
//!     let worker = db.store().worker("test", ());
//!     let worker = worker.handle(reminders.slots(1), async |_, _| Ok(()));
//!     assert_eq!(worker.drain_now().await?.into_result()?.done, 0);
//!     db.clock().advance(HOUR);
//!     assert_eq!(worker.drain_now().await?.into_result()?.done, 1);
//!     Ok(())
//! }
//! # fn main() {}
//! ```
//!
//! This makes four tests: `sqlite`, `sqlite_boxed`, `postgres` and `postgres_boxed`. Each gets its
//! own database and a stopped clock. See [`macro@test`] for the options, and [`TestDb`].
//!
//! # Postgres
//!
//! Each test process starts a private server from the installed binaries, and creates the tests'
//! databases from a template. These environment variables change that:
//!
//! | Variable | Meaning |
//! |---|---|
//! | `ALKSTORE_TEST_POSTGRES_BIN` | the folder of `initdb` and `postgres`, or `none` to ignore the Postgres tests |
//! | `ALKSTORE_TEST_POSTGRES_URL` | a running server to use instead, with a role that may create databases |
//!
//! Set the URL under cargo-nextest, where every test is a process and would start its own server.
//! On that server, each database has a random name and is migrated by itself.
//!
//! If the build finds no server, or isn't for Unix, the Postgres tests are ignored, and say why.
//! **Set one of the variables in CI,** so that a missing server fails the tests instead.
//! It must be set when the tests are built, and again when they run.
//!
//! If the tests stay ignored after you install Postgres, run `cargo clean -p alkstore-test`.
//!
//! ## The private server
//!
//! The binaries are found in `PATH`, and where Linux packages, Homebrew, Postgres.app, MacPorts and EDB's
//! installer put them. The server's URLs override `PGSSLMODE` and `PGHOSTADDR`, but `PGOPTIONS` still applies.
//! If you run the tests as root, the server runs as the user `postgres` or `nobody`, who must be able to enter
//! `TMPDIR` and the folder of the binaries.
//!
//! ## A server given by URL
//!
//! The role must be able to connect to the database `postgres`. Tests never run in the database that the URL
//! names. Each creates one called `alkstore_test_…`, which stays behind if you kill the run.
//!
//! If other tests have used up the server's connections or lock table, creating a database, opening a store
//! and dropping the database each wait for up to 30 seconds. If that isn't enough, lower `--test-threads`.
//!
//! ## Without the macro
//!
//! The crate `alkstore-test-postgres` provides the private server, on Unix only. Add it as a dev-dependency
//! from the same Git commit as alkstore. Give each test its own database with
//! `PostgresServer::shared().create_database()`, and keep that value until the test ends. Open the engine with
//! `PostgresOptions::new().clock(&clock).open(&database.url())`. These tests fail if Postgres isn't installed.
//!
//! `database.duplicate()` copies a database that you have migrated. For a locale, call
//! `create_database_with("LOCALE_PROVIDER icu ICU_LOCALE 'en-US'")`.
//!
//! # Cargo features
//!
//! All are on by default.
//!
//! - `sqlite` and `postgres` each enable an engine. Without it, that engine's tests are ignored.
//! - `bundled` compiles SQLite from source.

#![forbid(unsafe_code)]

mod availability;
mod engine;
#[cfg(all(unix, feature = "postgres"))]
mod postgres;
mod runner;
#[cfg(feature = "sqlite")]
mod sqlite;
mod test_db;

/// Runs an async test on each engine.
///
/// | The function | Its tests |
/// |---|---|
/// | `async fn NAME<E: Engine>(db: TestDb<E>)` | `NAME::sqlite`, `sqlite_boxed`, `postgres` and `postgres_boxed` |
/// | `async fn NAME(db: TestDb<BoxedEngine>)` | `NAME::sqlite_boxed` and `postgres_boxed` |
///
/// It can return a `Result`, and have `#[ignore]` or `#[should_panic]`. As with `#[tokio::test]`,
/// it runs on a single-threaded runtime. The macro turns the function into a module, so its name must
/// differ from your other modules' names.
///
/// # Options
///
/// - `setup = FUNCTION` runs an async function before the test. That takes the [`TestDb`] or a
///   reference to it, and returns nothing or a `Result`.
/// - `locale = "en-US"` makes the engine `postgres` sort and case-convert text by that ICU locale.
///   Otherwise a private server uses the locale `C`, and a server given by URL its own default.
///   The test fails unless the server is Postgres 15 or later, built with ICU. If production uses libc's
///   `en_US.UTF-8`, spaces and punctuation can still sort differently there. The option doesn't affect
///   SQLite or your own [`TestEngine`].
/// - `engines(sqlite, postgres)` lists the engines. It can also name a type that implements
///   [`TestEngine`]. The tests for `my::InMemory` are `in_memory` and `in_memory_boxed`.
///
/// If the server, the store or `setup` fails, so does the test, even with `#[should_panic]`.
///
/// ```no_run
/// use alkstore::{Engine, Policy, QueueDef};
/// use alkstore_test::TestDb;
///
/// const MAIL: QueueDef<String> = QueueDef::new("mail");
///
/// async fn limit_mail<E: Engine>(db: &TestDb<E>) -> alkstore::Result<()> {
///     let mail = db.store().queue_of(MAIL);
///     mail.set_policy(Policy::default().limit(2)).await.map(drop)
/// }
///
/// #[alkstore_test::test(setup = limit_mail, engines(sqlite))]
/// async fn instances_share_the_limit<E: Engine>(db: TestDb<E>) -> alkstore::Result<()> {
///     let mail = db.open().await?.queue_of(MAIL);
///     assert_eq!(mail.policy().await?.limit, Some(2));
///     Ok(())
/// }
/// # fn main() {}
/// ```
#[doc(inline)]
pub use alkstore_macros::__engine_test as test;
pub use engine::{BoxError, TestEngine};
pub use test_db::TestDb;

/// What the macro's code uses. It isn't stable API.
#[doc(hidden)]
pub mod __private {
    pub use alkstore::Store;
    #[cfg(all(unix, feature = "postgres"))]
    pub use alkstore_postgres::Postgres;
    #[cfg(feature = "sqlite")]
    pub use alkstore_sqlite::Sqlite;

    #[cfg(all(unix, feature = "postgres"))]
    pub use crate::postgres::PostgresWith;
    pub use crate::runner::{Locale, SetupArgument, SetupFailure, SetupOutput, check_engine, run};
}
