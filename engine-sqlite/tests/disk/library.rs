//! Behaviour that depends on the version of SQLite.

use alkstore_sqlite::SqliteOptions;

use crate::logs::Logs;
use crate::support::{DATABASE, child, database, open, size};

#[tokio::test]
async fn statistics_run_no_checkpoint() {
    let (_folder, path) = database();
    let store = open(&path, SqliteOptions::new()).await;
    let before = size(&path);
    let facts = store.stats().await.expect("statistics").facts;
    assert!(
        facts["database_bytes"].unsigned_abs() > before,
        "the schema is in the log"
    );
    assert_eq!(size(&path), before);
}

#[test]
fn the_wal_reset_bug_is_reported_once() {
    let (_folder, path) = database();
    let output = child("library::open_twice", &path)
        .output()
        .expect("a child");
    let output = String::from_utf8_lossy(&output.stdout);
    let version = rusqlite::version_number();
    let fixes = [3_044_006, 3_050_007];
    let has_backport = fixes
        .iter()
        .any(|fix| version / 1000 == fix / 1000 && version >= *fix);
    let expected = u8::from(version < 3_051_003 && !has_backport);
    println!("SQLite {}", rusqlite::version());
    assert!(
        output.contains(&format!("warnings: {expected}.")),
        "{output}"
    );
}

#[tokio::test]
#[ignore = "started by another test, in a process of its own"]
async fn open_twice() {
    let log = Logs::all();
    let path = std::env::var(DATABASE).expect("a database");
    for _ in 0..2 {
        open(&path, SqliteOptions::new()).await;
    }
    let warnings = log.lines(tracing::Level::WARN, "WAL-reset");
    println!("warnings: {}.", warnings.len());
}
