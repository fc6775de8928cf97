//! Installing, inspecting and migrating the Postgres schema that holds a store's tables.

pub(crate) mod backfill;
mod batches;
pub(crate) mod citus;
mod functions;
mod inspect;
mod install;
mod locking;
mod maintenance;
mod migrate;
mod migrations;
mod patches;
mod placeholders;
pub(crate) mod reserve;
mod rights;
pub(crate) mod row_security;
mod time_limit;
mod triggers;

use crate::schema_name::Schema;
use crate::sql::literal;

pub(crate) use migrations::NEWEST;
pub(crate) use time_limit::TimeLimit;

/// Returns the names of our tables as a list of SQL literals. The application may have others in the same schema.
fn table_names() -> String {
    let names = include_str!("schema/tables.sql")
        .lines()
        .filter_map(|line| {
            let rest = line.strip_prefix("CREATE TABLE {schema}.")?;
            rest.split(' ').next().map(literal)
        });
    Vec::from_iter(names).join(", ")
}
