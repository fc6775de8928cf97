//! The same small billing service, written for each driver. `docs/guide/drivers.md` links to them.
//!
//! Each one expects an empty database. It rolls back an order of 999 cents, commits one of 250, and
//! bills it. The handler's first attempt fails after its write, yet the order is billed only once.

mod billing;
pub mod with_diesel;
pub mod with_rusqlite;
pub mod with_sea_orm;
pub mod with_tokio_postgres;

use billing::{Bill, COMMITTED, ROLLED_BACK, SCHEMA, bills, send_receipt};
