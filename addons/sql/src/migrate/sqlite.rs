//! Migrations on SQLite.
//!
//! SQLite's write lock can't keep instances apart, because a file may run outside a transaction. So
//! we lock an empty file beside the database, which the system releases if the process dies.

mod foreign_keys;
mod guards;
mod losses;
mod references;

use std::fs::{File, TryLockError};
use std::time::Duration;

use alkstore::{Engine, Store};
use alkstore_sqlite::{__open_beside, Sqlite};
use sqlx::migrate::{Migrate as _, MigrateError};
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, SqliteConnection, query_scalar};
use tokio::sync::Mutex;
use tokio::time::timeout;

use self::foreign_keys::may_have_caused;
use self::guards::Guards;
use self::losses::Rules;
use self::references::BrokenReferences;
use super::plan::{Folder, History, Plan};
use super::script::{Script, Syntax, Transactions};
use super::{Result, Wait, store_error};
use crate::driver::{Connection, connection};
use crate::sqlite::interrupt::Interrupt;
use crate::sqlite::{RELOAD_SCHEMA, is_busy};

const OPEN_TRANSACTION: &str = "an open transaction, which may be the caller's own";

/// Long enough to get the write lock between ordinary transactions.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// Stands in for the lock file of a database in memory.
static IN_MEMORY: Mutex<()> = Mutex::const_new(());

pub(super) async fn migrate<E: Engine>(
    store: &Store<E>,
    engine: &Sqlite,
    folder: Folder<'_>,
) -> Result<()> {
    let mut pooled = engine.pool().acquire().await?;
    // This takes no lock, so that the previous release can start during a long migration.
    let is_up_to_date = match History::read(&mut *pooled, folder.table()).await {
        // The table may not exist yet. If the cause is another, applying the files will report it.
        Err(MigrateError::Execute(_)) => false,
        history => folder.pending(&history?)?.is_empty(),
    };
    if is_up_to_date {
        // Another instance may have just applied the files. We give up after a moment, because a newer
        // release's migration can hold the write lock for a long time.
        _ = refresh(&mut pooled).await;
        drop(pooled);
        _ = timeout(REFRESH_TIMEOUT, refresh_connections(store, engine)).await;
        return engine.__until_durable().await.map_err(store_error);
    }
    let path = query_scalar::<_, String>("SELECT file FROM pragma_database_list WHERE seq = 0");
    let path = path.fetch_one(&mut *pooled).await?;
    drop(pooled);
    let result = apply_all(engine, folder, &path).await;
    // Even after an error, earlier files may have been applied. The refresh also waits until they are on disk.
    let refreshed = refresh_connections(store, engine).await;
    result.and(refreshed)
}

/// Tells the store's connections about the new schema. Our own statements would notice it, but the application may also
/// use plain sqlx, which misreads a `*` that was prepared against the old one.
async fn refresh_connections<E: Engine>(store: &Store<E>, engine: &Sqlite) -> Result<()> {
    let idle = Vec::from_iter(std::iter::from_fn(|| engine.pool().try_acquire()));
    for mut connection in idle {
        refresh(&mut connection).await?;
    }
    let mut wait = Wait::new(OPEN_TRANSACTION);
    let mut tx = loop {
        match store.begin_tx().await {
            Err(error) if error.is_transient() => wait.pause().await,
            tx => break tx.map_err(store_error)?,
        }
    };
    if let Connection::Sqlite(connection) = connection(&mut tx)? {
        refresh(connection).await?;
    }
    tx.rollback().await.map_err(store_error)
}

async fn refresh(connection: &mut SqliteConnection) -> sqlx::Result<()> {
    connection.clear_cached_statements().await?;
    connection.execute(RELOAD_SCHEMA).await.map(drop)
}

async fn apply_all(engine: &Sqlite, folder: Folder<'_>, path: &str) -> Result<()> {
    let _lock = match path {
        "" => (None, Some(IN_MEMORY.lock().await)),
        path => (Some(lock(path).await?), None),
    };
    let mut session = Session::open(engine).await?;
    let history = create_history(&mut session.connection, folder).await;
    let history = session.end(history).await?;
    for script in Plan::new(folder, &history, Syntax::Sqlite)?.into_scripts() {
        // The second try knows that the file needs the foreign keys off.
        for is_second_try in [false, true] {
            let mut session = Session::open(engine).await?;
            let applied = apply(
                &mut session.connection,
                &script,
                folder.table(),
                is_second_try,
            )
            .await;
            if session.end(applied).await? {
                break;
            }
        }
    }
    Ok(())
}

struct Session {
    connection: SqliteConnection,
    _interrupt: Interrupt,
}

impl Session {
    async fn open(engine: &Sqlite) -> sqlx::Result<Self> {
        // Unlike a new connection, this one has been through the application's hooks.
        let mut connection = engine.pool().acquire().await?.detach();
        let _interrupt = Interrupt::on_drop(&mut connection).await?;
        // The file may have a `*`, which sqlx would prepare against the schema from before the previous file.
        refresh(&mut connection).await?;
        Ok(Self {
            connection,
            _interrupt,
        })
    }

    /// Closes the connection, which rolls back anything uncommitted, and passes `result` on.
    async fn end<T>(self, result: T) -> T {
        _ = self.connection.close().await;
        result
    }
}

async fn create_history(connection: &mut SqliteConnection, folder: Folder<'_>) -> Result<History> {
    begin(connection).await?;
    folder.create_schemas(connection).await?;
    connection.ensure_migrations_table(folder.table()).await?;
    connection.execute("COMMIT").await?;
    History::read(connection, folder.table()).await
}

/// Runs, records and commits the file. Returns `false` if it must start over without foreign keys.
async fn apply(
    connection: &mut SqliteConnection,
    script: &Script<'_>,
    table: &str,
    is_second_try: bool,
) -> Result<bool> {
    let expects_keys = foreign_keys::are_on(connection).await?;
    let are_keys_off = foreign_keys::suspend_if_needed(connection, script, is_second_try).await?;
    if script.transactions != Transactions::Own {
        begin(connection).await?;
    }
    let can_start_over =
        script.transactions == Transactions::Ours && !are_keys_off && !is_second_try;
    let mut guards = (!script.is_accepted).then(|| Guards::new(expects_keys));
    let is_checked = script.transactions == Transactions::Ours && !script.is_accepted;
    let (mut rules, mut references) = (None, None);
    if is_checked {
        rules = Some(Rules::find(connection, script).await?);
    }
    if is_checked && are_keys_off {
        references = Some(BrokenReferences::find(connection, script).await?);
    }
    // Given the whole file, SQLite would copy the rest of it for each statement.
    for statement in &script.statements {
        let place = script.place(statement.line);
        if foreign_keys::would_cascade(connection, statement).await? {
            if can_start_over {
                return Ok(false);
            }
            // A refusal would repeat an accepted file's committed work at each start.
            if !script.is_accepted {
                return Err(place.object("this would delete the table's children: start the file with `PRAGMA foreign_keys = OFF`"));
            }
        }
        if let Some(guards) = &mut guards {
            guards.prepare_for(connection, statement).await?;
        }
        match connection.execute(AssertSqlSafe(statement.text)).await {
            Err(error) if can_start_over && may_have_caused(script, Some(statement), &error) => {
                return Ok(false);
            }
            result => result.map_err(|error| guards::explain(place, error))?,
        };
    }
    if let Some(before) = references {
        before.check_none_added(connection, script).await?;
    }
    if let Some(before) = rules {
        before.check_none_lost(connection, script).await?;
    }
    if script.transactions != Transactions::Ours {
        match begin(connection).await {
            // An accepted file may have left a transaction open.
            Err(error) if error.to_string().contains("within a transaction") => {}
            result => result?,
        }
    }
    connection.skip(table, script.file).await?;
    match connection.execute("COMMIT").await {
        Ok(_) => Ok(true),
        Err(error) if can_start_over && may_have_caused(script, None, &error) => Ok(false),
        Err(error) => Err(script.place(None).fail(error)),
    }
}

async fn begin(connection: &mut SqliteConnection) -> sqlx::Result<()> {
    let mut wait = Wait::new(OPEN_TRANSACTION);
    loop {
        match connection.execute("BEGIN IMMEDIATE").await {
            Err(error) if is_busy(&error) => wait.pause().await,
            result => return result.map(drop),
        }
    }
}

/// The file is never deleted, because a waiter would then lock a file that the next instance doesn't see.
async fn lock(database: &str) -> sqlx::Result<File> {
    let path = format!("{database}-migrations");
    let describe = |error: std::io::Error| {
        std::io::Error::new(error.kind(), format!("locking {path:?} failed: {error}"))
    };
    let file = __open_beside(database.as_ref(), path.as_ref()).map_err(describe)?;
    let mut wait = Wait::new("another instance");
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) => wait.pause().await,
            Err(TryLockError::Error(error)) => return Err(describe(error).into()),
        }
    }
}
