//! Migration of databases of earlier versions.

mod autovacuum;
mod data;
mod functions;
mod grants;
mod large_tables;
mod leases;
mod nonblocking;
mod printed;
mod suspensions;
mod traffic;
mod versions;

use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::PostgresOptions;

/// The revision of the last release, 0.1.9.
const LAST_RELEASE: usize = 32;

/// Returns this release's revision.
pub(crate) fn newest() -> usize {
    PostgresOptions::new().migrations().unwrap().len()
}

/// Creates the schema `alkstore` by applying the migrations up to `revision`.
fn create_revision(database: &Database<'_>, revision: usize) {
    let migrations = PostgresOptions::new().migrations().unwrap();
    database.sql(&String::from_iter(
        migrations[..revision]
            .iter()
            .map(|migration| &*migration.sql),
    ));
}
