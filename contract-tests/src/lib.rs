//! The conformance test suite for alkstore engines.
//!
//! Each guarantee is tested by cases. A case is a generic function over a [`Harness`], and its doc
//! comment states the expectation. For each engine the macro [`contract!`] creates two tests from
//! each case, one with static dispatch and one on the boxed store:
//! `sqlite::boxed::queue::a_job_goes_to_one_worker`.
//!
//! # Testing your own engine
//!
//! Implement [`Harness`] once and write one line. This is a complete `tests/contract.rs` for the
//! reference engine of this crate:
//!
//! ```
//! use std::any::Any;
//! use std::sync::Arc;
//! use std::time::Duration;
//!
//! use alkstore::testing::Clock;
//! use alkstore::{Result, Store};
//! use alkstore_contract_tests::reference::{Database, Reference, ReferenceConn, ReferenceTx};
//! use alkstore_contract_tests::{Body, Harness};
//!
//! struct MyHarness(Arc<Database>);
//!
//! impl Harness for MyHarness {
//!     type Engine = Reference;
//!
//!     async fn new() -> Self {
//!         Self(Database::new())
//!     }
//!
//!     async fn open(&self) -> Store<Reference> {
//!         Store::new(Reference::new(self.0.clone()))
//!     }
//!
//!     async fn open_with_short_timeout(&self) -> Store<Reference> {
//!         Store::new(Reference::new(self.0.clone()).busy_timeout(Duration::from_millis(200)))
//!     }
//!
//!     fn advance(&self, seconds: i64) {
//!         self.0.advance(seconds);
//!     }
//!
//!     fn clock(&self) -> Clock {
//!         self.0.clock()
//!     }
//!
//!     async fn insert_row(connection: &mut ReferenceConn, key: &str) -> Result<()> {
//!         connection.insert_row(key)
//!     }
//!
//!     async fn count_rows(connection: &mut ReferenceConn) -> Result<i64> {
//!         Ok(connection.count_rows() as i64)
//!     }
//!
//!     async fn with_application_tx(
//!         &self,
//!         commit: bool,
//!         body: Body<'_, ReferenceConn>,
//!     ) -> Result<()> {
//!         let mut tx = ReferenceTx::begin(&self.0, Duration::from_secs(5)).await?;
//!         body(&mut *tx).await?;
//!         if commit { tx.commit() } else { tx.rollback() }
//!         Ok(())
//!     }
//!
//!     async fn with_driver_tx(&self, body: Body<'_, dyn Any + Send>) -> Result<()> {
//!         let mut tx = ReferenceTx::begin(&self.0, Duration::from_secs(5)).await?;
//!         body(&mut tx).await?;
//!         tx.commit();
//!         Ok(())
//!     }
//!
//!     async fn remove_database(&self) -> bool {
//!         self.0.remove();
//!         true
//!     }
//! }
//!
//! alkstore_contract_tests::contract!(my_engine: MyHarness, extensions: []);
//! # fn main() {}
//! ```
//!
//! If an engine cannot support a case, skip it with a reason. It then appears as an ignored test:
//!
//! ```text
//! contract! { my_engine: MyHarness, skip: { notify::a_case = "the reason" } }
//! ```
//!
//! Optional features are called extensions, and come in [groups](ExtensionGroup). Their cases
//! run only if [`Harness::has`] says that the engine has them. List the same groups, as in
//! `extensions: [Workers, Schedules]`, to have the other cases reported as ignored. Without a list,
//! those cases print `skipped` and count as passed.
//!
//! [`mod@reference`] is that engine: the contract as a program, in memory. Its mutants, which each
//! break one rule, test the suite itself. [`model`] compares an engine with it over random
//! sequences of operations, and [`stress`] runs concurrent calls on runtimes that begin and end.
//!
//! # Cargo features
//!
//! - `postgres-server` (default): re-exports `alkstore-test-postgres` as `postgres_server`. It runs
//!   Postgres servers for tests (Unix only). Disable it if your engine doesn't use Postgres.

#![cfg_attr(docsrs, feature(doc_cfg))]
#![deny(missing_docs)]
#![forbid(unsafe_code)]
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a case panics if the engine breaks the contract"
)]

#[cfg(unix)]
pub mod crash;
mod erased;
mod explain;
mod extension;
pub mod harness;
pub mod healthy;
pub mod model;
pub mod reference;
mod run;
pub mod sql;
pub mod stops;
pub mod stress;
mod support;

#[doc(hidden)]
pub use alkstore::dials;
#[doc(hidden)]
pub mod logs;

pub mod batch;
pub mod fan_in;
pub mod lock;
pub mod name;
pub mod notify;
pub mod operate;
pub mod outbox;
pub mod payload;
pub mod policy;
pub mod queue;
pub mod scheduler;
pub mod steps;
pub mod store;
pub mod stream;
pub mod transfer;
pub mod tx;
pub mod worker;

#[doc(hidden)]
pub use alkstore_macros::__contract_tests;
pub use alkstore_macros::contract;
#[cfg(all(unix, feature = "postgres-server"))]
pub use alkstore_test_postgres as postgres_server;

pub use erased::Erased;
pub use extension::{Extension, ExtensionGroup};
pub use harness::{Body, Boxed, Conn, Harness};
pub use run::{CaseFn, run, run_on};

macro_rules! all_cases {
    ($($mechanism:ident)*) => {
        /// Returns the names of all cases, by mechanism.
        #[must_use]
        pub fn cases() -> Vec<&'static str> {
            [$($mechanism::CASES),*].concat()
        }

        /// Returns all cases with their names.
        #[doc(hidden)]
        pub fn __table<H: Harness>() -> Vec<(&'static str, CaseFn<H>)> {
            [$($mechanism::table()),*].concat()
        }

        /// Returns the cover's cases with their names.
        #[doc(hidden)]
        pub fn __cover<H: Harness>() -> Vec<(&'static str, CaseFn<H>)> {
            [$($mechanism::__cover()),*].concat()
        }
    };
}

all_cases! {
    name payload store tx notify stream queue batch outbox lock scheduler worker operate transfer policy fan_in steps
}
