//! Temporary databases that are filled from the stored files.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::UNIX_EPOCH;
use std::{fs, io};

use alkstore::{BoxedStore, ExportReader, Result, Store};
use alkstore_contract_tests::postgres_server::{Database, PostgresServer};
use alkstore_postgres::PostgresOptions;
use alkstore_sqlite::SqliteOptions;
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
