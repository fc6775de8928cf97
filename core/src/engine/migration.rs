//! Migrations of an engine's schema.

use crate::error::Error;

/// What to do when opening a database whose schema is out of date.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Migrate {
    /// Apply the missing migrations.
    #[default]
    Apply,
    /// Return an error and change nothing. Use this if you run migrations with your own tool.
    Check,
}

/// One migration of an engine's schema, as SQL for a migration tool.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Migration {
    /// The migration's number, starting at 1. Applying the migration sets the schema's revision to
    /// this number.
    pub version: i64,
    /// Whether the migration leaves the schema version alone. Otherwise it raises the version, which
    /// locks out old releases. Since 0.2, the previous release can still open the database.
    pub is_additive: bool,
    /// The statements, to run in one transaction.
    pub sql: String,
}

impl Migration {
    /// Creates a migration, for engines.
    #[must_use]
    pub fn new(version: i64, sql: String) -> Self {
        Self {
            version,
            is_additive: false,
            sql,
        }
    }

    /// Creates an additive migration, for engines.
    ///
    /// ```
    /// let sql = "ALTER TABLE jobs ADD note text;".to_owned();
    /// assert!(alkstore::Migration::additive(5, sql).is_additive);
    /// ```
    #[must_use]
    pub fn additive(revision: i64, sql: String) -> Self {
        Self {
            is_additive: true,
            ..Self::new(revision, sql)
        }
    }
}

/// Creates the error that an engine returns when [`Migrate::Check`] finds an outdated schema.
///
/// `found` is the last applied [`Migration::version`], and `newest` is the latest available one.
#[must_use]
pub fn not_migrated(found: i64, newest: i64) -> Error {
    if found == 0 {
        return Error::database(
            "found no store to read",
            "check the URL and the schema, or create a store with `alkstore migrate` or `Migrate::Apply`",
        );
    }
    Error::database(
        "the schema is not up to date",
        format!(
            "the database is migrated up to version {found}, but this release needs version {newest}: \
             run `alkstore migrate` on the same database and schema, or open it once with `Migrate::Apply`"
        ),
    )
}
