//! A small engine in memory: the contract as a short program.
//!
//! It shows how another engine can use the suite, and it is the model that engines are compared
//! with. It is simple, not fast: a transaction works on a copy of the whole state and replaces the
//! state when it commits, and there is one writer at a time.
//!
//! Several [`Reference`]s on one [`Database`] act as several processes. A database that was created
//! [with a fault](Database::with_fault) breaks one rule of the contract on purpose. In each `match`
//! on the fault, the last arm is the correct behaviour.
//!
//! ```
//! use alkstore::Store;
//! use alkstore_contract_tests::reference::{Database, Reference};
//!
//! # async fn example() -> alkstore::Result<()> {
//! let database = Database::new();
//! let store = Store::new(Reference::new(database.clone()));
//! let as_another_process = Store::new(Reference::new(database));
//! # Ok(()) }
//! ```

mod activity;
mod backend;
mod batch;
mod database;
mod deaths;
mod fan_in;
mod fault;
mod group_rate;
mod harness;
mod lock;
mod notify;
mod operate;
mod policy;
mod queue;
mod repair;
mod rules;
mod saga;
mod scheduler;
mod stream;
mod traits;
mod transfer;
mod tx;
mod unlocked;
mod workflow;
mod workflow_control;
mod writer;

pub use backend::Reference;
pub use database::{Connectivity, Database};
pub use fault::Fault;
pub use harness::ReferenceHarness;
pub use tx::{ReferenceConn, ReferenceTx};
