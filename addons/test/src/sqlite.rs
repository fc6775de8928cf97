//! Tests on SQLite.

use alkstore::testing::Clock;
use alkstore_sqlite::{Sqlite, SqliteOptions, Synchronous};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use tempfile::TempDir;

use crate::engine::{BoxError, TestEngine};

/// Uses a file, because an in-memory database locks differently from production.
impl TestEngine for Sqlite {
    type Engine = Self;
    type Database = TempDir;

    async fn create_database() -> Result<(TempDir, String), BoxError> {
        let folder = tempfile::tempdir()?;
        let file = folder.path().join("test.db");
        let path = file
            .to_str()
            .ok_or("the temporary folder's name isn't UTF-8")?;
        Ok((folder, sqlite_url(path)))
    }

    async fn open(_: &TempDir, url: &str, clock: &Clock) -> alkstore::Result<Self> {
        // A test's database needn't survive a power failure.
        let options = SqliteOptions::new().synchronous(Synchronous::Normal);
        options.clock(clock).open(url).await
    }
}

/// Unlike a path, a URL also suits code that chooses its driver by the scheme.
fn sqlite_url(path: &str) -> String {
    const RESERVED: &AsciiSet = &CONTROLS.add(b'%').add(b'?').add(b'#');
    let path = utf8_percent_encode(path, RESERVED);
    format!("sqlite://{path}")
}
