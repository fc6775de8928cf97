//! The test's own access to the database.

use tempfile::TempDir;

use super::{Handler, TIMEOUT, wait_until};
use alkstore_test_postgres::{Database, PostgresServer, Proxy};

const LEDGER: &str = "CREATE TABLE ledger (job bigint, amount bigint, worker bigint)";

/// An open transaction only notices a replaced function when it locks another table. With these
/// partitions, a worker that was paused between its writes sees [`Bank::remove_claim_check`].
const PARTITIONS: &str = "PARTITION BY RANGE (amount);
    CREATE TABLE debits PARTITION OF ledger FOR VALUES FROM (MINVALUE) TO (0);
    CREATE TABLE credits PARTITION OF ledger FOR VALUES FROM (0) TO (MAXVALUE)";

/// Starts each commit's reply with the job's id, so that the proxy can drop a particular one. The
/// connection then breaks while the server is still committing.
const LABEL_COMMITS: &str = "
    CREATE FUNCTION label_commit() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN RAISE INFO 'committing job %.', new.job; RETURN NULL; END $$;
    CREATE CONSTRAINT TRIGGER label_commit AFTER INSERT ON credits INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION label_commit()";

pub enum Bank<'s> {
    Postgres(Database<'s>, Proxy),
    Sqlite(TempDir),
}

impl<'s> Bank<'s> {
    pub fn postgres(server: &'s PostgresServer) -> Self {
        let database = server.create_database();
        database.sql(&format!("{LEDGER} {PARTITIONS}"));
        database.sql(LABEL_COMMITS);
        Self::Postgres(database, Proxy::to(server.address()))
    }

    pub fn sqlite() -> Self {
        let bank = Self::Sqlite(TempDir::new().unwrap());
        connect(&bank.url()).execute_batch(LEDGER).unwrap();
        bank
    }

    pub fn url(&self) -> String {
        match self {
            Self::Postgres(database, _) => database.socket_url(),
            Self::Sqlite(folder) => folder.path().join("bank.db").display().to_string(),
        }
    }

    /// Counts the rows of a `FROM` clause, in which alkstore's tables are written in braces.
    pub fn count(&self, from: &str) -> i64 {
        let sql = |prefix| {
            format!("SELECT count(*) FROM {from}")
                .replace('{', prefix)
                .replace('}', "")
        };
        match self {
            Self::Postgres(database, _) => database.sql(&sql("alkstore.")).parse().unwrap(),
            Self::Sqlite(_) => connect(&self.url())
                .query_row(&sql("__alkstore_"), [], |row| row.get(0))
                .unwrap(),
        }
    }

    /// Waits until no live job matches the condition.
    pub fn wait_for_jobs(&self, condition: &str) {
        let Self::Postgres(database, _) = self else {
            let live = format!("{{jobs}} WHERE {condition}");
            return wait_until("the jobs are done", || self.count(&live) == 0);
        };
        // Poll on the server, because each call opens a connection.
        database.sql(&format!(
            "SET statement_timeout = {};
            DO $$ BEGIN
                WHILE EXISTS (SELECT FROM alkstore.jobs WHERE {condition}) LOOP
                    PERFORM pg_sleep(0.02);
                END LOOP;
            END $$",
            TIMEOUT.as_millis()
        ));
    }

    /// Holds SQLite's write lock during `action`. A worker that was paused with that lock would
    /// block all others.
    pub fn without_writers(&self, action: impl FnOnce()) {
        let _writer = matches!(self, Self::Sqlite(_)).then(|| {
            let connection = connect(&self.url());
            connection.execute_batch("BEGIN IMMEDIATE").unwrap();
            connection
        });
        action();
    }

    /// Alters the installed SQL so that a lost claim no longer fails the transaction.
    pub fn remove_claim_check(&self, handler: Handler) {
        match self {
            Self::Postgres(database, _) => {
                let (function, check, replacement) = match handler {
                    Handler::StepSql => (
                        "apply_step",
                        "FOR NO KEY UPDATE;",
                        "FOR NO KEY UPDATE; IF NOT FOUND THEN RETURN; END IF;",
                    ),
                    Handler::SeaOrm => (
                        "end_job",
                        "IF NOT has_ended THEN",
                        "IF NOT has_ended THEN has_ended := true;",
                    ),
                };
                let sql = database.sql(&format!(
                    "SELECT pg_get_functiondef('alkstore.{function}'::regproc)"
                ));
                database.sql(&replace_once(&sql, check, replacement));
            }
            Self::Sqlite(_) => {
                let check = "RAISE(ROLLBACK, 'alkstore: the claim is lost";
                let connection = connect(&self.url());
                let find = "SELECT name, sql FROM sqlite_master WHERE instr(sql, ?)";
                let (name, sql): (String, String) = connection
                    .query_row(find, [check], |row| row.try_into())
                    .unwrap();
                let sql = replace_once(&sql, check, "RAISE(IGNORE) --");
                connection
                    .execute_batch(&format!(
                        "BEGIN IMMEDIATE; DROP TRIGGER {name}; {sql}; COMMIT"
                    ))
                    .unwrap();
            }
        }
    }
}

fn replace_once(sql: &str, from: &str, to: &str) -> String {
    assert_eq!(sql.matches(from).count(), 1, "looking for {from} in {sql}");
    sql.replace(from, to)
}

pub fn connect(path: &str) -> rusqlite::Connection {
    let connection = rusqlite::Connection::open(path).unwrap();
    // rusqlite's `busy_timeout` doesn't link against older system SQLite libraries.
    let timeout = format!("PRAGMA busy_timeout = {}", TIMEOUT.as_millis());
    connection.query_row(&timeout, [], |_| Ok(())).unwrap();
    connection
        .pragma_update(None, "synchronous", "NORMAL")
        .unwrap();
    connection
}
