//! The SQL that installs the newest schema without running the migrations.

use super::functions::{AUTOVACUUM, FUNCTIONS};
use super::{NEWEST, Schema};
use crate::template::fill;

/// Returns the SQL that creates the newest schema from nothing.
pub(super) fn install() -> String {
    let tables = fill(include_str!("tables.sql"), &[("revision", NEWEST)]);
    let record_server =
        "SELECT setval(format('%I.last_server_seq', {name}), -{schema}.hash_server());";
    [&tables, AUTOVACUUM, FUNCTIONS.as_str(), record_server, ""].join("\n")
}

impl Schema {
    pub(crate) fn install_sql(&self) -> String {
        self.text(&install())
    }
}
