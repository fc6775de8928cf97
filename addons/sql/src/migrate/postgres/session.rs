//! The session in which one file runs.
//!
//! Closing the connection isn't enough to clean up. A pooler passes its server session on to other clients,
//! and we must record the file under our own role.

use alkstore_postgres::Postgres;
use crc::{CRC_32_ISO_HDLC, Crc};
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, Row as _, raw_sql};

use crate::migrate::script::{Script, Transactions};
use crate::migrate::{Result, Wait, store_error};

/// At a stricter level, our snapshot could predate the files that another instance applied while we waited.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";

/// Selects SQL that returns the session to its current settings.
const SELECT_RESTORE: &str = "SELECT format('SET SESSION AUTHORIZATION %I; RESET ALL', session_user)
        || string_agg(format('; SELECT pg_catalog.set_config(%L, %L, false)', name, setting), '')
    FROM (SELECT name, setting FROM pg_settings WHERE source = 'session' AND name NOT LIKE 'transaction%'
        UNION ALL SELECT 'role', current_setting('role')) AS changed";

/// Deferred triggers must run first, because they may need the file's settings or temporary tables.
const DISCARD: &str =
    "SET CONSTRAINTS ALL IMMEDIATE; CLOSE ALL; UNLISTEN *; DISCARD SEQUENCES; DISCARD TEMP";

/// `DEALLOCATE ALL` would take the driver's statements too.
const SELECT_DEALLOCATE: &str =
    "SELECT coalesce(string_agg(format('DEALLOCATE %I;', name), ''), '')
    FROM pg_prepared_statements WHERE from_sql AND prepare_time >= now()";

/// Uploading a file counts as idle time, so the limit grows by a millisecond for this many bytes.
const BYTES_PER_MS: usize = 100;

pub(super) struct Session {
    pub(super) connection: PgConnection,
    /// SQL that makes the server end the session if we freeze or vanish.
    pub(super) guards: String,
    restore: String,
    /// `LOCAL` behind a transaction pooler, and otherwise `SESSION`.
    scope: &'static str,
    idle_ms: usize,
    lock_timeout_ms: i64,
}

impl Session {
    /// Connects, and begins a transaction once it has the lock.
    pub(super) async fn lock(engine: &Postgres, database: &str) -> Result<Self> {
        let detached = engine.__connect().await.map_err(store_error)?;
        let (scope, try_lock) = match engine.__keeps_sessions() {
            true => ("SESSION", "pg_try_advisory_lock"),
            false => ("LOCAL", "pg_try_advisory_xact_lock"),
        };
        let set = |(name, value): &(&str, String)| format!("SET {scope} {name} = {value};");
        let mut session = Self {
            connection: detached.connection,
            guards: detached.guards.iter().map(set).collect(),
            restore: String::new(),
            scope,
            idle_ms: detached.idle_ms,
            lock_timeout_ms: detached.lock_timeout_ms,
        };
        session.guards += &session.limit_idle_time(0);
        // Don't wait in the server. The holder's `CREATE INDEX CONCURRENTLY` would wait for us, and deadlock.
        let (guards, key) = (&session.guards, lock_key(database));
        let begin = format!("{BEGIN}; {SELECT_RESTORE}; {guards} SELECT {try_lock}({key})");
        let mut wait = Wait::new("another instance");
        loop {
            let rows = raw_sql(AssertSqlSafe(&*begin))
                .fetch_all(&mut session.connection)
                .await?;
            if let [restore, is_locked] = &rows[..]
                && is_locked.try_get(0)?
            {
                session.restore = restore.try_get(0)?;
                return Ok(session);
            }
            session.execute("ROLLBACK").await?;
            wait.pause().await;
        }
    }

    fn has_pooler(&self) -> bool {
        self.scope == "LOCAL"
    }

    fn limit_idle_time(&self, upload_bytes: usize) -> String {
        let (scope, ms) = (self.scope, self.idle_ms + upload_bytes / BYTES_PER_MS);
        format!(
            "SET {scope} idle_in_transaction_session_timeout = {ms}; SET {scope} idle_session_timeout = {ms};"
        )
    }

    /// Sets the file's timeouts, and begins its transaction if it gets one.
    pub(super) async fn begin_file(&mut self, script: &Script<'_>) -> sqlx::Result<()> {
        // While an `ALTER TABLE` waits for its lock, every other statement on that table waits behind it. But
        // interrupting a concurrent index build would leave an invalid index.
        let has_transaction = script.transactions != Transactions::Own;
        let lock_timeout = if has_transaction {
            self.lock_timeout_ms
        } else {
            0
        };
        let (scope, idle) = (self.scope, self.limit_idle_time(script.text().len()));
        let set = format!(
            "SET {scope} lock_timeout = {lock_timeout}; SET {scope} statement_timeout = 0; {idle}
             SELECT set_config(name, '0', {is_local}) FROM pg_settings WHERE name = 'transaction_timeout';",
            is_local = self.has_pooler(),
        );
        if self.has_pooler() {
            return self.execute(&set).await;
        }
        self.execute(&format!("{set} COMMIT")).await?;
        if has_transaction {
            // This stops the file if we disconnect. A server on Windows refuses it.
            _ = self
                .execute("SET client_connection_check_interval = '1s'")
                .await;
            // A new transaction lets the file choose its isolation level.
            self.execute("BEGIN").await?;
        }
        Ok(())
    }

    /// Undoes what the file has done to the session, and leaves a transaction open for recording it.
    pub(super) async fn clean(&mut self, script: &Script<'_>) -> sqlx::Result<()> {
        let begin = if script.transactions == Transactions::Ours {
            ""
        } else {
            "BEGIN;"
        };
        let mut clean = format!("{begin} {DISCARD}; {}; {}", self.restore, self.guards);
        if self.has_pooler() {
            // Our own lock belongs to the transaction, and stays.
            clean += "SELECT pg_advisory_unlock_all();";
            let select = raw_sql(SELECT_DEALLOCATE).fetch_one(&mut self.connection);
            clean += select.await?.try_get(0)?;
        }
        self.execute(&clean).await
    }

    /// Commits if `result` is `Ok`, and closes the connection.
    pub(super) async fn end<T>(mut self, result: Result<T>) -> Result<T> {
        // A pooler would close its server connection if we left in a transaction.
        let ended = self
            .execute(if result.is_ok() { "COMMIT" } else { "ROLLBACK" })
            .await;
        _ = self.connection.close().await;
        result.and_then(|value| Ok(ended.map(|()| value)?))
    }

    async fn execute(&mut self, sql: &str) -> sqlx::Result<()> {
        self.connection.execute(AssertSqlSafe(sql)).await.map(drop)
    }
}

/// Returns the key of sqlx's own lock, so that we and `Migrator::run` wait for each other. sqlx's CLI takes no lock.
fn lock_key(database: &str) -> i64 {
    0x3d32_ad9e * i64::from(Crc::<u32>::new(&CRC_32_ISO_HDLC).checksum(database.as_bytes()))
}
