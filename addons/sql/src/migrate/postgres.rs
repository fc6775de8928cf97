//! Migrations on Postgres.
//!
//! Before each file, we take sqlx's advisory lock and read what is pending. On a direct connection
//! the session keeps that lock. Behind a transaction pooler only a transaction can, so there a file
//! must run entirely within the transaction that has taken the lock.

use alkstore::{Engine, Store};
use alkstore_postgres::Postgres;
use crc::{CRC_32_ISO_HDLC, Crc};
use sqlx::migrate::{Migrate as _, Migration, Migrator};
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, query_scalar};

use super::postgres_text::ends_transaction;
use super::{
    Result, Wait, create_table, failed, is_up_to_date, pending, refused, store_error, table,
};
use crate::driver::{Connection, connection};

/// At a stricter level, our snapshot could predate the files that another instance applied while we waited.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";

const SELECT_QUALIFIED_NAME: &str = "SELECT format('%s.%I', relnamespace::regnamespace, relname)
    FROM pg_class WHERE oid = to_regclass($1)";

/// Selects SQL that returns the session to its current settings.
const SELECT_RESTORE: &str = "SELECT 'RESET ALL' || string_agg(format('; SELECT set_config(%L, %L, false)', name, setting), '')
    FROM (SELECT name, setting FROM pg_settings WHERE source = 'session' AND name NOT LIKE 'transaction%'
        UNION ALL SELECT 'role', current_setting('role')) AS changed";

/// Selects an invalid index that the text `$1` names. A failed `CREATE INDEX CONCURRENTLY` leaves one.
const SELECT_INVALID_INDEX: &str = r#"SELECT pg_class.oid::regclass::text
    FROM pg_class JOIN pg_index ON indexrelid = pg_class.oid JOIN pg_namespace ON pg_namespace.oid = relnamespace,
        CAST(regexp_split_to_array(lower($1 COLLATE "C"), '[\s.,;()/*-]+') AS name[]) AS words
    WHERE NOT indisvalid AND relkind = 'i' AND (relname = ANY (words) OR strpos($1, '"' || relname || '"') > 0)
        AND (pg_table_is_visible(pg_class.oid) OR nspname = ANY (words) OR strpos($1, '"' || nspname || '"') > 0)
    LIMIT 1"#;

struct Runner<'m> {
    connection: PgConnection,
    migrator: &'m Migrator,
    /// This is false behind a transaction pooler.
    keeps_session: bool,
    lock_timeout_ms: i64,
}

pub(super) async fn migrate<E: Engine>(
    store: &Store<E>,
    engine: &Postgres,
    migrator: &Migrator,
) -> Result<()> {
    // Usually nothing is pending. Checking that on the store's pool works even if the server has no free connection.
    let mut tx = store.begin_tx().await.map_err(store_error)?;
    if let Connection::Postgres(pooled) = connection(&mut tx)?
        && is_up_to_date(pooled, migrator).await?
    {
        return tx.rollback().await.map_err(store_error);
    }
    _ = tx.rollback().await;

    let (connection, keeps_session, lock_timeout_ms) =
        engine.__connect().await.map_err(store_error)?;
    let mut runner = Runner {
        connection,
        migrator,
        keeps_session,
        lock_timeout_ms,
    };
    let result = runner.run().await;
    if result.is_err() {
        // A pooler would close its server connection if we left in a transaction.
        _ = runner.execute("ROLLBACK").await;
    }
    _ = runner.connection.close().await;
    result
}

impl Runner<'_> {
    async fn run(&mut self) -> Result<()> {
        self.begin_with_lock().await?;
        let table = self.find_or_create_table().await?;
        loop {
            let files = pending(&mut self.connection, self.migrator, &table).await?;
            if let Some(file) = files.iter().find(|file| file.no_tx && !self.keeps_session) {
                return Err(needs_direct_connection(
                    file,
                    "starts with `-- no-transaction`",
                ));
            }
            let Some(file) = files.first() else {
                return Ok(self.execute("COMMIT").await?);
            };
            if self.keeps_session {
                self.apply(file).await?;
            } else {
                self.apply_behind_pooler(file).await?;
            }
            // After a failed build, `IF NOT EXISTS` succeeds without building anything.
            if let Some(advice) = self.invalid_index_advice(file).await? {
                return Err(refused(file, advice));
            }
            self.connection.skip(&table, file).await?;
            self.execute("COMMIT").await.map_err(failed(file))?;
            self.begin_with_lock().await?;
        }
    }

    async fn begin_with_lock(&mut self) -> sqlx::Result<()> {
        let mut wait = Wait::new("another instance");
        loop {
            self.execute(BEGIN).await?;
            let database = query_scalar::<_, String>("SELECT current_database()::text");
            let key = lock_key(&database.fetch_one(&mut self.connection).await?);
            // Don't wait in the server. The holder's `CREATE INDEX CONCURRENTLY` would wait for us, and deadlock.
            let lock = query_scalar(if self.keeps_session {
                "SELECT pg_try_advisory_lock($1)"
            } else {
                "SELECT pg_try_advisory_xact_lock($1)"
            });
            if lock.bind(key).fetch_one(&mut self.connection).await? {
                return Ok(());
            }
            self.execute("ROLLBACK").await?;
            wait.pause().await;
        }
    }

    /// Returns the table's name with its schema. A file may put another schema first in the search path,
    /// where we would otherwise create an empty table, and then apply every file again.
    async fn find_or_create_table(&mut self) -> Result<String> {
        let select = || query_scalar(SELECT_QUALIFIED_NAME).bind(table(self.migrator));
        if let Some(name) = select().fetch_optional(&mut self.connection).await? {
            return Ok(name);
        }
        create_table(&mut self.connection, self.migrator).await?;
        Ok(select().fetch_one(&mut self.connection).await?)
    }

    /// Runs the file in a new transaction, so that it can choose its isolation level.
    async fn apply(&mut self, file: &Migration) -> Result<()> {
        self.execute("COMMIT").await?;
        if !file.no_tx {
            // This stops the file if we disconnect. A server on Windows refuses it.
            _ = self
                .execute("SET client_connection_check_interval = '1s'")
                .await;
            // While an `ALTER TABLE` waits for its lock, every other statement on that table waits behind it.
            self.execute(&format!("SET lock_timeout = {}", self.lock_timeout_ms))
                .await?;
            self.execute("BEGIN").await?;
            return self.execute(text(file)).await.map_err(failed(file));
        }
        // Interrupting a concurrent index build would leave an invalid index.
        self.execute("RESET lock_timeout; RESET client_connection_check_interval")
            .await?;
        if let Err(error) = self.execute(text(file)).await {
            return Err(match self.invalid_index_advice(file).await {
                Ok(Some(advice)) => refused(file, format!("{error}; {advice}")),
                _ => failed(file)(error),
            });
        }
        Ok(self.execute(BEGIN).await?)
    }

    /// Refuses a file that would end the transaction, because that releases the lock, and another instance
    /// could then apply it too. Undoes the file's `SET`s, which the pooler would pass on to its other clients.
    async fn apply_behind_pooler(&mut self, file: &Migration) -> Result<()> {
        let select = query_scalar("SELECT current_setting('standard_conforming_strings')::bool");
        if ends_transaction(text(file), select.fetch_one(&mut self.connection).await?) {
            return Err(needs_direct_connection(
                file,
                "ends its transaction (with `COMMIT`, `END` or `ROLLBACK`, for example)",
            ));
        }
        let restore: String = query_scalar(SELECT_RESTORE)
            .fetch_one(&mut self.connection)
            .await?;
        self.execute(&format!(
            "SET LOCAL lock_timeout = {}",
            self.lock_timeout_ms
        ))
        .await?;
        self.execute(text(file)).await.map_err(failed(file))?;
        self.execute(&restore).await.map_err(failed(file))
    }

    async fn invalid_index_advice(&mut self, file: &Migration) -> sqlx::Result<Option<String>> {
        let select = query_scalar::<_, String>(SELECT_INVALID_INDEX).bind(text(file));
        let index = select.fetch_optional(&mut self.connection).await?;
        Ok(index.map(|index| {
            format!("a failed build has left an invalid index: run `DROP INDEX CONCURRENTLY {index}`, and migrate again")
        }))
    }

    async fn execute(&mut self, sql: &str) -> sqlx::Result<()> {
        self.connection.execute(AssertSqlSafe(sql)).await.map(drop)
    }
}

fn needs_direct_connection(file: &Migration, what: &str) -> sqlx::migrate::MigrateError {
    let reason = format!(
        "a file that {what} can't run behind a transaction pooler: migrate with a store that connects directly"
    );
    refused(file, reason)
}

/// Unlike SQLite, Postgres refuses a byte order mark.
fn text(file: &Migration) -> &str {
    file.sql.as_str().trim_start_matches('\u{feff}')
}

/// Returns the key of sqlx's own lock, so that we and `Migrator::run` wait for each other. sqlx's CLI takes no lock.
fn lock_key(database: &str) -> i64 {
    0x3d32_ad9e * i64::from(Crc::<u32>::new(&CRC_32_ISO_HDLC).checksum(database.as_bytes()))
}
