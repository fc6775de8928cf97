//! Applying the application's migrations.
//!
//! sqlx's own runner can't be used: it has no lock on SQLite, its lock on Postgres deadlocks with a
//! concurrent index build, and it lets a table's rebuild delete the rows that refer to the table. We
//! keep its table and checksums.
//!
//! Files run on a connection that belongs to no pool. Whatever a file sets, and wherever the future
//! is dropped, closing that connection cleans up.

mod postgres;
mod postgres_text;
mod references;
mod sqlite;

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use alkstore::{Engine, Store};
use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;
use futures::future::BoxFuture;
use sqlx::migrate::{Migrate, MigrateError, Migration, Migrator};
use tokio::time::{Instant, sleep};

use crate::driver::{find, unsupported};
use crate::error::StoreError;

type Result<T> = std::result::Result<T, MigrateError>;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Applies the pending migrations for the store's database, each in a transaction of its own.
///
/// Migrations are recorded as by sqlx's CLI, so you can alternate between the two. sqlx's CLI takes no
/// lock, so never run it at the same time. Any number of
/// instances can call this at once, and each file is applied once. An instance with nothing to apply
/// waits for a second at most, and ignores migrations that only a newer release knows. One that has to wait
/// does so without a time limit, and logs a warning every ten seconds. A `Migrator`'s `set_locking` and
/// `set_ignore_missing` have no effect.
///
/// # SQLite
///
/// A file that contains `DROP TABLE` runs without foreign keys, so that rebuilding a table keeps the
/// rows that refer to it. `ON DELETE` and `ON UPDATE` do nothing in such a file. It is rolled back
/// if a table then has more broken references than before. That check is skipped if the file starts with
/// `-- no-transaction` or has its own `COMMIT`. **Don't apply a rebuild with sqlx's CLI,** which leaves foreign keys on.
///
/// Other writers must wait for each file, and fail after their busy timeout. **Don't hold a
/// [`Tx`](alkstore::Tx) during the call,** or it waits for ever. Instances coordinate through an
/// empty file, whose name is the database's followed by `-migrations`.
///
/// # Postgres
///
/// A file waits for a table's lock as long as a `Tx` would, unless it sets `lock_timeout` or starts
/// with `-- no-transaction`. The store's other timeouts don't apply.
///
/// Behind a transaction pooler, files run at `READ COMMITTED`, and a file that asks for another isolation
/// level with `SET TRANSACTION` fails.
///
/// As with sqlx, the table `_sqlx_migrations` must stay in the role's search path, or every file runs
/// again. To avoid that, give the `Migrator` a table name that includes its schema.
///
/// # Errors
///
/// - [`MigrateError::ExecuteMigration`] if a file fails, breaks references on SQLite, or mentions a
///   Postgres index that a failed build has left invalid. Earlier files stay applied.
/// - [`MigrateError::ExecuteMigration`] behind a transaction pooler, if any pending file starts with
///   `-- no-transaction`. Nothing is applied then.
/// - [`MigrateError::ExecuteMigration`] behind a transaction pooler, on reaching a file with its own `COMMIT`
///   or `ROLLBACK`. No statement in that file runs, but earlier files stay applied.
/// - [`MigrateError::ExecuteMigration`] if two files have the same number. Nothing is applied then.
/// - [`MigrateError::VersionMismatch`] if a file was edited after it was applied.
/// - [`MigrateError::Execute`] if the store is closed, the database is unavailable, or the engine is
///   neither SQLite nor Postgres.
///
/// # Cancel safety
///
/// If you drop the future or the process dies, the current file is either applied and recorded, or
/// rolled back. A file that starts with `-- no-transaction` or has its own `COMMIT` may have run
/// without being recorded, so make it safe to run again. On Postgres, a file may keep its locks until
/// its current statement has ended.
///
/// ```no_run
/// # async fn example(store: alkstore::BoxedStore) -> anyhow::Result<()> {
/// use std::path::Path;
/// use alkstore_sql::sqlx::migrate::Migrator;
///
/// // To embed the folders in your program, use `sqlx::migrate!` instead.
/// let sqlite = Migrator::new(Path::new("migrations/sqlite")).await?;
/// let postgres = Migrator::new(Path::new("migrations/postgres")).await?;
/// alkstore_sql::migrate(&store, &sqlite, &postgres).await?;
/// # Ok(()) }
/// ```
pub fn migrate<'a, E: Engine>(
    store: &'a Store<E>,
    sqlite: &'a Migrator,
    postgres: &'a Migrator,
) -> BoxFuture<'a, std::result::Result<(), MigrateError>> {
    Box::pin(async move {
        if store.is_closed() {
            Err(store_error(alkstore::Error::store_closed()))
        } else if let Some(engine) = find::<Sqlite>(store.engine()) {
            sqlite::migrate(store, engine, sqlite).await
        } else if let Some(engine) = find::<Postgres>(store.engine()) {
            postgres::migrate(store, engine, postgres).await
        } else {
            Err(unsupported().into())
        }
    })
}

/// sqlx has no getters for a migrator's `table_name` and `create_schemas`, so we read its hidden fields.
fn table(migrator: &Migrator) -> &str {
    &migrator.table_name
}

async fn create_table(connection: &mut (dyn Migrate + Send), migrator: &Migrator) -> Result<()> {
    for schema in migrator.create_schemas.iter() {
        connection.create_schema_if_not_exists(schema).await?;
    }
    connection.ensure_migrations_table(table(migrator)).await
}

/// Returns whether every file is applied. It takes no lock, so that the previous release can start
/// during a long migration.
async fn is_up_to_date(connection: &mut (dyn Migrate + Send), migrator: &Migrator) -> Result<bool> {
    match pending(connection, migrator, table(migrator)).await {
        // The table may not exist yet. If the cause is another, applying the files will report it.
        Err(MigrateError::Execute(_)) => Ok(false),
        files => Ok(files?.is_empty()),
    }
}

/// Returns the files that haven't been applied.
async fn pending<'m>(
    connection: &mut (dyn Migrate + Send),
    migrator: &'m Migrator,
    table: &str,
) -> Result<Vec<&'m Migration>> {
    let files = migrator
        .iter()
        .filter(|file| !file.migration_type.is_down_migration());
    let mut versions = HashSet::new();
    if let Some(file) = files.clone().find(|file| !versions.insert(file.version)) {
        return Err(refused(
            file,
            "two files have this number, so nothing was changed".to_owned(),
        ));
    }
    if let Some(version) = connection.dirty_version(table).await? {
        return Err(MigrateError::Dirty(version));
    }
    let applied = connection.list_applied_migrations(table).await?;
    let checksums = applied.into_iter().map(|row| (row.version, row.checksum));
    let checksums: HashMap<_, _> = checksums.collect();
    let mut pending = Vec::new();
    for file in files {
        match checksums.get(&file.version) {
            None => pending.push(file),
            Some(checksum) if *checksum == file.checksum => {}
            Some(_) => return Err(MigrateError::VersionMismatch(file.version)),
        }
    }
    Ok(pending)
}

fn store_error(error: alkstore::Error) -> MigrateError {
    MigrateError::Execute(StoreError::new(error).into())
}

fn failed(file: &Migration) -> impl Fn(sqlx::Error) -> MigrateError {
    |error| MigrateError::ExecuteMigration(error, file.version)
}

fn refused(file: &Migration, reason: String) -> MigrateError {
    failed(file)(sqlx::Error::InvalidArgument(reason))
}

/// Paces the tries for a lock. There is no time limit, because another instance's migration has none.
struct Wait {
    holder: &'static str,
    next_warning: Instant,
}

impl Wait {
    fn new(holder: &'static str) -> Self {
        Self {
            holder,
            next_warning: Instant::now() + WARNING_INTERVAL,
        }
    }

    async fn pause(&mut self) {
        if Instant::now() >= self.next_warning {
            self.next_warning = Instant::now() + WARNING_INTERVAL;
            tracing::warn!("the migrations are waiting for {}", self.holder);
        }
        sleep(POLL_INTERVAL).await;
    }
}
