//! Runs your own SQL on either of alkstore's engines.
//!
//! [`query`], [`query_as`] and [`query_scalar`] work like sqlx's, but on a
//! [`BoxedStore`](alkstore::BoxedStore) and in code whose only bound is `E: Engine`. So a service
//! can write its rows and send its jobs in one transaction without naming a database driver:
//!
//! ```
//! use alkstore::{Engine, QueueOpts, Store};
//! use alkstore_sql::{query, query_scalar};
//!
//! async fn order<E: Engine>(store: &Store<E>, sku: &str) -> anyhow::Result<()> {
//!     let packing = store.queue("packing", QueueOpts::default())?.typed();
//!     let mut tx = store.begin_tx().await?;
//!     query("INSERT INTO orders (sku) VALUES ($1)").bind(sku).execute(&mut tx).await?;
//!     packing.job(&sku.to_owned()).send_tx(&mut tx).await?;
//!     Ok(tx.commit().await?)
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> anyhow::Result<()> {
//! let store = Store::<alkstore_sqlite::Sqlite>::open(":memory:").await?;
//! query("CREATE TABLE orders (sku TEXT NOT NULL)").execute(&store).await?;
//! order(&store, "tea").await?;
//! let skus = query_scalar::<String>("SELECT sku FROM orders").fetch_all(&store).await?;
//! assert_eq!(skus, ["tea"]);
//! # Ok(()) }
//! ```
//!
//! A statement runs in a transaction (`&mut tx`) or on its own (`&store`). See [`Executor`].
//! For lists and for inserting many rows, use [`QueryBuilder`].
//!
//! # Types
//!
//! A [`Parameter`] is any value that both of sqlx's drivers can encode, and a [`Row`] is any type
//! that both can decode. For UUIDs, times, JSON and `#[derive(FromRow)]`, add `sqlx` to your own
//! dependencies with the features `uuid`, `chrono` or `time`, `json` and `derive`.
//!
//! # The SQL isn't translated
//!
//! Write parameters as `$1`, `$2`, which both databases accept. The databases differ in other ways,
//! and SQLite often returns a wrong result where Postgres would fail, so test on both. The manual's
//! page "SQL differences between SQLite and Postgres" lists them. Where the SQL must differ, use
//! [`Dialect::of`] or [`connection`].
//!
//! # Cargo features
//!
//! - `bundled`, which is on by default, compiles SQLite from source.
//! - `migrate` adds the function `migrate`, which applies your own migrations.
//!
//! Choose Postgres's TLS features in your own dependency on `alkstore-postgres`.

#![forbid(unsafe_code)]

mod builder;
mod driver;
mod error;
mod executor;
#[cfg(feature = "migrate")]
mod migrate;
mod postgres;
mod query;
mod sqlite;
mod sqlite_text;
mod statement;

pub use builder::{QueryBuilder, Separated};
pub use driver::{Connection, Dialect, connection};
pub use error::StoreError;
pub use executor::Executor;
#[cfg(feature = "migrate")]
pub use migrate::{migrate, migrate_accepting};
pub use query::{Parameter, Query, QueryAs, Row, query, query_as, query_scalar};
/// The version of sqlx that the engines use.
pub use sqlx;
