//! Tests of the manual's pages on engine-agnostic code. Each test of a difference shows what both
//! databases do, and then the portable way. They are here because they need sqlx's optional features.

mod ids;
mod races;
mod rows;
mod statements;
mod text;
mod times;
mod transactions;
mod values;

use std::fmt::Debug;

use alkstore::{Engine, Store};
use alkstore_sql::{Dialect, query};

use crate::support::Result;

/// Returns the argument for the store's database.
fn pick<E: Engine, T>(store: &Store<E>, sqlite: T, postgres: T) -> T {
    match Dialect::of(store).expect("one of our engines") {
        Dialect::Sqlite => sqlite,
        Dialect::Postgres => postgres,
    }
}

/// Asserts that a result is this value on SQLite, and an error with this text on Postgres.
#[track_caller]
fn assert_only_on_sqlite<E: Engine, T: Debug + PartialEq>(
    store: &Store<E>,
    result: sqlx::Result<T>,
    value: T,
    error: &str,
) {
    assert_outcome(result, pick(store, Ok(value), Err(error)));
}

/// Asserts that a result is the expected value, or an error that contains the expected text.
#[track_caller]
fn assert_outcome<T: Debug + PartialEq>(
    result: sqlx::Result<T>,
    expected: std::result::Result<T, &str>,
) {
    match (result, expected) {
        (Ok(value), Ok(expected)) => assert_eq!(value, expected),
        (Err(error), Err(text)) => assert!(error.to_string().contains(text), "{error}"),
        (result, expected) => panic!("expected {expected:?}, got {result:?}"),
    }
}

async fn run<E: Engine>(store: &Store<E>, statements: &[&'static str]) -> Result {
    for &statement in statements {
        query(statement).execute(store).await?;
    }
    Ok(())
}
