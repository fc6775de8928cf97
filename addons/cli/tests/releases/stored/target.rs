//! Temporary databases that are filled from the stored files.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::UNIX_EPOCH;
use std::{fs, io};

use alkstore::{BoxedStore, ExportReader, Result, Store};
use alkstore_contract_tests::postgres_server::{Database, PostgresServer};
use alkstore_postgres::PostgresOptions;
use alkstore_sqlite::SqliteOptions;
use alkstore_sqlite::sqlx::{self, Connection as _, SqliteConnection};
use flate2::read::GzDecoder;
use tempfile::TempDir;

const FOLDER: &str = "tests/releases/stored";

pub(crate) enum Target {
    Sqlite(TempDir),
    Postgres(Database<'static>),
}

impl Target {
    pub(crate) fn sqlite() -> Self {
        Self::Sqlite(tempfile::tempdir().expect("a folder"))
    }

    pub(crate) fn postgres() -> Self {
        Self::Postgres(PostgresServer::shared().create_database())
    }

    /// Restores a database file or a dump from `{file}.gz`.
    pub(crate) fn restore(self, file: &str) -> Self {
        let compressed = fs::File::open(format!("{FOLDER}/{file}.gz")).expect("the file exists");
        let mut content = GzDecoder::new(compressed);
        match &self {
            Self::Sqlite(folder) => {
                let mut copy = fs::File::create(folder.path().join("app.db")).expect("a new file");
                io::copy(&mut content, &mut copy).expect("a gzipped database");
            }
            Self::Postgres(database) => {
                let dump = io::read_to_string(content).expect("a gzipped dump");
                database.sql(&with_inserts(&dump));
            }
        }
        self
    }

    /// Gives a restored database's dead jobs a retention of one second, without migrating it.
    pub(super) async fn set_retention_of_dead_jobs(&self) {
        const SET: &str = "SET dead_letter_retention_s = 1, purge_at = died_at + 1";
        match self {
            Self::Sqlite(folder) => {
                let options = sqlx::sqlite::SqliteConnectOptions::new();
                let options = options.filename(folder.path().join("app.db"));
                let mut conn = SqliteConnection::connect_with(&options)
                    .await
                    .expect("the file opens");
                let update = sqlx::AssertSqlSafe(format!("UPDATE __alkstore_dead_jobs {SET}"));
                sqlx::raw_sql(update)
                    .execute(&mut conn)
                    .await
                    .expect("an update");
                conn.close().await.expect("the file closes");
            }
            Self::Postgres(database) => {
                database.sql(&format!("UPDATE alkstore.dead_jobs {SET}"));
            }
        }
    }

    /// Imports an export at the time `now`, or restores any other file.
    pub(super) async fn load(self, file: &str, now: i64) -> Result<Self> {
        if !file.ends_with(".jsonl") {
            return Ok(self.restore(file));
        }
        let text = read(file);
        let mut reader = ExportReader::new(text.as_bytes());
        let store = self.open(now).await?;
        let import = store.import("export").await?;
        while let Some(records) = reader.next_page().expect("a whole export") {
            import.write(&records).await?;
        }
        import.finish().await?;
        store.close().await;
        Ok(self)
    }

    /// Opens a store whose clock starts at `time`.
    pub(crate) async fn open(&self, time: i64) -> Result<BoxedStore> {
        let now = UNIX_EPOCH.elapsed().expect("a time").as_secs();
        let offset = Arc::new(AtomicI64::new(time - now.cast_signed()));
        Ok(match self {
            Self::Sqlite(folder) => {
                let path = folder.path().join("app.db");
                let options =
                    SqliteOptions::new().clock(&alkstore::testing::Clock::from_offset(offset));
                Store::new(options.open(&path.to_string_lossy()).await?).boxed()
            }
            Self::Postgres(database) => {
                let options =
                    PostgresOptions::new().clock(&alkstore::testing::Clock::from_offset(offset));
                Store::new(options.open(&database.url()).await?).boxed()
            }
        })
    }
}

pub(super) fn read(file: &str) -> String {
    fs::read_to_string(format!("{FOLDER}/{file}")).expect("the file exists")
}

/// Replaces the `COPY` blocks of a dump, which only psql runs, with inserts.
fn with_inserts(dump: &str) -> String {
    let literal = |field: &str| match field {
        r"\N" => "NULL".to_owned(),
        _ => format!("E'{}'", field.replace('\'', "''")),
    };
    let (mut lines, mut sql) = (dump.lines(), Vec::new());
    while let Some(line) = lines.next() {
        let copy = line.strip_prefix("COPY ");
        let Some(table) = copy.and_then(|copy| copy.strip_suffix(" FROM stdin;")) else {
            sql.push(line.to_owned());
            continue;
        };
        for row in lines.by_ref().take_while(|row| *row != r"\.") {
            let values = Vec::from_iter(row.split('\t').map(literal)).join(", ");
            sql.push(format!(
                "INSERT INTO {table} OVERRIDING SYSTEM VALUE VALUES ({values});"
            ));
        }
    }
    sql.join("\n")
}
