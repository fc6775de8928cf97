//! Behaviour that depends on the version of SQLite.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use alkstore_sqlite::SqliteOptions;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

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
    static WARNINGS: AtomicU32 = AtomicU32::new(0);
    struct Count;
    impl<S: Subscriber> Layer<S> for Count {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            if *event.metadata().level() == Level::WARN
                && format!("{event:?}").contains("WAL-reset")
            {
                WARNINGS.fetch_add(1, Relaxed);
            }
        }
    }
    // With only one dispatcher, a call site that another test reaches first stays disabled.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let _guard = tracing::subscriber::set_default(tracing_subscriber::registry().with(Count));
    let path = std::env::var(DATABASE).expect("a database");
    for _ in 0..2 {
        open(&path, SqliteOptions::new()).await;
    }
    println!("warnings: {}.", WARNINGS.load(Relaxed));
}
