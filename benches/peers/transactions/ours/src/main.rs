//! This repository's alkstore, and the same work by hand with sqlx, on SQLite and Postgres.

#![forbid(unsafe_code)]

mod by_hand;
mod ours;
mod pools;
mod sources;

use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;
use transactions_harness::{Arguments, Result, run};

use by_hand::ByHand;
use ours::Ours;

/// Number of events in a consumer's commit.
const BATCH: u16 = 50;
/// The same for a consumer with one statement for all rows.
const SET: usize = 500;

fn main() -> Result<()> {
    let arguments = Arguments::from_command_line()?;
    match (arguments.library.as_str(), arguments.store.contains("://")) {
        ("ours" | "before", false) => run::<Ours<Sqlite, sqlx::Sqlite>>(&arguments),
        ("ours" | "before", true) => run::<Ours<Postgres, sqlx::Postgres>>(&arguments),
        ("sqlx", false) => run::<ByHand<pools::Shared>>(&arguments),
        ("sqlx", true) => run::<ByHand<sqlx::PgPool>>(&arguments),
        (other, _) => Err(format!("unknown library {other}").into()),
    }
}
