//! Migrations of an engine's schema.

use crate::error::Error;

/// Policy of an engine that opens a database whose schema is not up to date.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Migrate {
    /// It applies the missing migrations.
    #[default]
    Apply,
    /// It refuses the database and changes nothing, for teams that migrate with a tool of their own.
    Check,
}

/// One migration of an engine's schema, as SQL for a migration tool.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Migration {
    /// Number of the migration: 1, 2, 3 … It is the revision of the schema after it, and also its
    /// version unless the migration is additive.
    pub version: i64,
    /// The migration leaves the version of the schema, so earlier releases still open the database.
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

/// Creates the error of a schema that is not up to date under [`Migrate::Check`], for engines. The
/// arguments are the [`Migration::version`] of the last applied migration and of the newest one.
#[must_use]
pub fn not_migrated(found: i64, newest: i64) -> Error {
    Error::database(
        "the schema is not up to date, and `Migrate::Check` changes nothing",
        format!(
            "it has the migrations up to version {found}, and this release needs those up to version \
             {newest}: run the statements of `migrations()`, or open the database once with \
             `Migrate::Apply`"
        ),
    )
}
