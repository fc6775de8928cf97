//! Applying the application's migrations.
//!
//! A file runs once, as written, or not at all. sqlx's own runner can't promise that: it has no lock on
//! SQLite, its lock on Postgres deadlocks with a concurrent index build, and it lets a table's rebuild
//! delete the rows that refer to the table. We use its history table and its checksums.
//!
//! A [`Plan`](plan::Plan) lists the pending files, and [checks](checks) their text before any runs. Each
//! file then gets a connection of its own, which belongs to no pool. Whatever a file sets, and wherever
//! the future is dropped, closing that connection cleans up.

mod checks;
mod error;
mod plan;
mod postgres;
mod postgres_text;
mod script;
mod sqlite;

use std::time::Duration;

use alkstore::{Engine, Store};
use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;
use futures::future::BoxFuture;
use sqlx::migrate::{MigrateError, Migrator};
use tokio::time::{Instant, sleep};

use self::plan::Folder;
use crate::driver::{find, unsupported};
use crate::error::StoreError;

type Result<T> = std::result::Result<T, MigrateError>;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Applies the pending migrations for the store's database. Each file runs once, in a new session and a
/// transaction of its own.
///
/// Migrations are recorded as by sqlx's CLI, so you can alternate between the two. sqlx's CLI takes no
/// lock, so never run it at the same time. Any number of instances can call this at once. An instance with
/// nothing to apply waits for a second at most, and ignores migrations that only a newer release knows. One
/// that has to wait does so without a time limit, and logs a warning every ten seconds.
///
/// A file whose first line is `-- no-transaction` manages its own transactions. It may run again after a
/// failure or a crash, so make that safe.
///
/// Files run in the order of their numbers, and `.down.sql` files are ignored. The two databases' folders
/// needn't have the same files.
///
/// # Refused files
///
/// Before any file runs, each pending one is checked for:
///
/// - another tool's part that undoes the migration, such as `-- +goose Down`;
/// - a `ROLLBACK`, or a `COMMIT` in the middle of its work. One `BEGIN` and `COMMIT` around it all are fine;
/// - a statement that can't run in its transaction, such as `VACUUM`, or that needs `psql`;
/// - a non-breaking space, a typographic quote, or a comment that would hide the rest of the file;
/// - having been applied under another number, or being larger than 256 MiB.
///
/// If a released file is refused on a new database, use [`migrate_accepting`].
///
/// # SQLite
///
/// Foreign keys are off for a file that has `PRAGMA foreign_keys = OFF`, or that drops a table which others
/// refer to. So rebuilding a table keeps its children. **Don't apply such a file with sqlx's CLI,** which
/// leaves the keys on. A `COMMIT` and `BEGIN` around the pragma are left out. The file is rolled back if:
///
/// - the tables that it changes have more broken references than before;
/// - it deletes, replaces or rekeys a row that has children, whose foreign key then wouldn't apply.
///   That is allowed between the file's own `PRAGMA foreign_keys = OFF` and `ON`.
///
/// A file is also rolled back if it replaces a table or view, and loses a trigger or unique index that it
/// doesn't drop by name. The table's own definition isn't checked, such as a `UNIQUE` in it.
/// A `-- no-transaction` file can't be rolled back, and is only stopped before it skips an action.
///
/// Other writers must wait for each file, and fail after their busy timeout. **Don't hold a
/// [`Tx`](alkstore::Tx) during the call,** or it waits for ever. Instances coordinate through an
/// empty file, whose name is the database's followed by `-migrations`.
///
/// ## Rebuilding a SQLite table
///
/// SQLite's `ALTER TABLE` can't make every change. To change a column's type, for example, replace the table:
///
/// ```sql
/// CREATE TABLE new_orders (id INTEGER PRIMARY KEY AUTOINCREMENT, cents BIGINT);
/// -- Keep the id counter, or the ids of deleted rows could be used again.
/// INSERT INTO sqlite_sequence
///     SELECT 'new_orders', seq FROM sqlite_sequence WHERE name = 'orders';
/// INSERT INTO new_orders (id, cents) SELECT id, cents FROM orders;
/// DROP TABLE orders;
/// ALTER TABLE new_orders RENAME TO orders;
/// -- The old table's indexes and triggers are gone, so create them again here.
/// ```
///
/// Keep this order, and don't rename the old table. If views or other tables' triggers use it, drop them
/// first, and create them again at the end. `ON DELETE CASCADE` does nothing in this file, so delete rows
/// in an earlier one.
///
/// With sqlx's CLI or `Migrator::run`, `DROP TABLE` would delete every row that refers to the table with
/// `ON DELETE CASCADE`. If you must use them, start the file with the line `-- no-transaction`. Then put
/// `PRAGMA foreign_keys = OFF; BEGIN;` before the statements, and `COMMIT; PRAGMA foreign_keys = ON;` after them.
///
/// # Postgres
///
/// A blocked `ALTER TABLE` blocks every other query on its table, so a file only waits for a lock as long
/// as a `Tx` would, about 30 seconds by default. To allow longer, start it with
/// `SET LOCAL lock_timeout = '1min';`. A `-- no-transaction` file waits indefinitely. No statement timeout
/// applies, not even the role's. If the process freezes, the server ends its session as it does the store's own.
///
/// The history is the table `_sqlx_migrations` in the first schema of the search path. If it is missing there,
/// but is later on the path or in `public`, choose one with [`Migrator::dangerous_set_table_name`].
///
/// Behind a transaction pooler, files run at `READ COMMITTED`, and can't choose another level or manage their own
/// transactions. There, and with `over_pool`, `ALTER DATABASE … SET` may not reach the next file's session.
///
/// ## Indexes and enums on Postgres
///
/// To build an index without blocking writes, put the statement alone in a file:
///
/// ```sql
/// -- no-transaction
/// CREATE INDEX CONCURRENTLY IF NOT EXISTS orders_by_cents ON orders (cents);
/// ```
///
/// It needs `IF NOT EXISTS`, because a crash can make the file run twice. If a failed build leaves an invalid
/// index, the error gives you the `DROP INDEX` to run. sqlx's CLI would record the file as applied instead.
/// A transaction pooler can't run such a file, so apply it with a store that connects directly.
///
/// A new enum value can't be used in the transaction that adds it, so put `ALTER TYPE … ADD VALUE` in an
/// earlier file.
///
/// # Differences from sqlx's runner
///
/// - A file's settings and temporary tables don't reach later files.
/// - On SQLite, foreign keys can be off, and a file can have its own `BEGIN`.
/// - An applied file may gain or lose CRLF line ends, a byte order mark or its last newline.
/// - `set_locking` and `set_ignore_missing` have no effect, and no execution time is recorded.
///
/// # Errors
///
/// - [`MigrateError::ExecuteMigration`] if a file is refused or fails, with its name and line. Nothing is
///   applied if its text is refused. Otherwise, earlier files stay applied.
/// - [`MigrateError::VersionMismatch`] if a file was edited after it was applied.
/// - [`MigrateError::Execute`] if the history is ambiguous, the store is closed, the database is unavailable,
///   or the engine is neither SQLite nor Postgres.
///
/// # Cancel safety
///
/// If you drop the future or the process dies, the current file is either applied and recorded, or
/// rolled back, unless it manages its own transactions. On Postgres, a file may keep its locks until
/// its current statement has ended.
///
/// # Examples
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
    migrate_accepting(store, sqlite, postgres, &[])
}

/// Like [`migrate`], but applies the files with these `versions` even if they would be refused.
///
/// Use this for a file that is already released, and so can't be edited. Such a file may commit part of its
/// work, and run again after a failure. On SQLite, a rebuild in it also skips the `ON DELETE` and `ON UPDATE`
/// actions of its other statements, unless the file commits around its own `PRAGMA foreign_keys`.
///
/// # Errors
///
/// Same as [`migrate`]. A file that can't run at all, such as one with `COPY … FROM stdin`, is still refused.
///
/// # Cancel safety
///
/// Same as [`migrate`].
pub fn migrate_accepting<'a, E: Engine>(
    store: &'a Store<E>,
    sqlite: &'a Migrator,
    postgres: &'a Migrator,
    versions: &'a [i64],
) -> BoxFuture<'a, std::result::Result<(), MigrateError>> {
    let folder = move |migrator| Folder {
        migrator,
        accepted: versions,
    };
    Box::pin(async move {
        if store.is_closed() {
            Err(store_error(alkstore::Error::store_closed()))
        } else if let Some(engine) = find::<Sqlite>(store.engine()) {
            sqlite::migrate(store, engine, folder(sqlite)).await
        } else if let Some(engine) = find::<Postgres>(store.engine()) {
            postgres::migrate(store, engine, folder(postgres)).await
        } else {
            Err(unsupported().into())
        }
    })
}

fn store_error(error: alkstore::Error) -> MigrateError {
    MigrateError::Execute(StoreError::new(error).into())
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
