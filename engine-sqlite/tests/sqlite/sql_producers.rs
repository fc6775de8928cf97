//! The views `alkstore_enqueue` and `alkstore_append`: loose types and conflict clauses.

use alkstore::QueueOpts;
use rstest::rstest;
use rusqlite::Connection;

use crate::support::Files;

#[tokio::test]
async fn values_that_the_library_could_not_read_are_refused() {
    let files = Files::new();
    let store = files.open().await;
    let client = Connection::open(files.database()).expect("it opens");
    let refused = |view: &str, good: &str, bad: &str| {
        let insert = format!("INSERT OR IGNORE INTO alkstore_{view} VALUES ({good}), ({bad})");
        let error = client.execute_batch(&insert).expect_err(&insert);
        assert!(error.to_string().starts_with("alkstore: "), "{error}");
    };
    for bytes in ["61e962", "80", "c080", "c3a9a9", "eda080", "f4908080"] {
        let text = format!("CAST(x'{bytes}' AS TEXT)");
        for view in [
            "enqueue (queue, payload, unique_key)",
            "append (stream, payload, key)",
        ] {
            refused(view, "'q', 1, 'k'", &format!("{text}, 1, 'k'"));
            refused(view, "'q', 1, 'k'", &format!("'q', 1, {text}"));
        }
    }
    for bad in [
        "NULL, 1, 0",
        "x'71', 1, 0",
        "'q', NULL, 0",
        "'q', x'31', 0",
        "'q', 1, 0.5",
        "'q', 1, 1e19",
        "'q', 1, ''",
        "'q', 1, '-1'",
        "'q', 1, x'31'",
    ] {
        refused("enqueue (queue, payload, backoff_max_s)", "'q', 1, 0", bad);
    }
    let queue = store.queue("q", QueueOpts::default()).expect("a queue");
    assert!(queue.claim_one("w").await.expect("a claim").is_none());
}

#[rstest]
#[tokio::test]
async fn conflict_clauses_and_loose_types_change_nothing(
    #[values("ABORT", "IGNORE", "REPLACE")] clause: &str,
) {
    let files = Files::new();
    let store = files.open().await;
    let client = Connection::open(files.database()).expect("it opens");
    let inserts = format!(
        "PRAGMA recursive_triggers = ON;
         INSERT OR {clause} INTO alkstore_append (stream, payload, key) VALUES (5, 1, 7), ('5', 2, '7');
         INSERT OR {clause} INTO alkstore_enqueue (queue, payload, unique_key, on_conflict, priority, max_attempts)
         VALUES (5, 1, 7, NULL, NULL, NULL), ('5', 2, '7', 'replace', '4', 6.0), (5, 3, 7, 'keep', 0, 1)"
    );
    client.execute_batch(&inserts).expect("they are valid");
    let queue = store.queue("5", QueueOpts::default()).expect("a queue");
    let jobs = queue.claim_batch("w", 9).await.expect("a claim");
    let jobs = jobs
        .iter()
        .map(|job| (job.payload[0], job.priority, job.max_attempts));
    assert_eq!(Vec::from_iter(jobs), [(b'2', 4, 6)]);
    let events = store
        .stream("5")
        .expect("a stream")
        .read_since(0, 9)
        .await
        .expect("a read");
    let events = events
        .iter()
        .map(|event| (event.offset, event.key.as_deref()));
    assert_eq!(Vec::from_iter(events), [(1, Some("7")), (2, Some("7"))]);
}
