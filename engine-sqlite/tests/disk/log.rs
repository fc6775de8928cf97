//! The size of the write-ahead log beside readers.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use alkstore::{EnqueueOpts, QueueOpts, Store};
use alkstore_sqlite::{Sqlite, SqliteOptions, Synchronous};
use rusqlite::Connection;

use crate::support::{DATABASE, child, database, open, size};
use alkstore::dials;

const LIMIT: u64 = 64_000_000;
/// Environment variable with the way in which a child writes.
const WRITES: &str = "ALKSTORE_SQLITE_TEST_WRITES";

/// Writers that wait for the disk couldn't outrun the checkpoints.
fn without_flushes() -> SqliteOptions {
    SqliteOptions::new().synchronous(Synchronous::Normal)
}

fn begin_read(connection: &Connection) {
    connection.execute_batch("BEGIN").expect("begun");
    let read = connection.query_row("SELECT 1 FROM sqlite_schema", [], |_| Ok(()));
    read.expect("read");
}

/// Makes each enqueue write 400 KB more, for much less processor time than a payload takes.
fn add_ballast(path: &str) {
    let sql = "CREATE TABLE ballast (id INTEGER PRIMARY KEY, data);
        CREATE TRIGGER add_ballast AFTER INSERT ON __alkstore_jobs
        BEGIN REPLACE INTO ballast VALUES (1, randomblob(400000)); END";
    let connection = Connection::open(path).expect("a connection");
    connection.execute_batch(sql).expect("created");
}

async fn write_job(store: &Store<Sqlite>, writes: &str) {
    let (opts, payload) = (EnqueueOpts::default(), &"x".repeat(100));
    match writes {
        "tx" => {
            let mut tx = store.begin_tx().await.expect("begun");
            tx.enqueue_tx("q", opts, payload).await.expect("enqueued");
            tx.commit().await.expect("committed");
        }
        "joined" => {
            let tx = store.engine().pool().begin_with("BEGIN IMMEDIATE").await;
            let mut tx = tx.expect("begun");
            store
                .join_tx(&mut tx)
                .enqueue_tx("q", opts, payload)
                .await
                .expect("enqueued");
            tx.commit().await.expect("committed");
        }
        _ => {
            let queue = store.queue("q", QueueOpts::default()).expect("a queue");
            queue.enqueue(payload, opts).await.expect("enqueued");
            let job = queue.claim_one("w").await.expect("claimed");
            assert!(job.expect("a job").ack().await.expect("acked"));
        }
    }
}

/// Writes 200 jobs a second.
#[tokio::test]
#[ignore = "started by other tests, in a process of its own"]
async fn writer() {
    let variable = |name| std::env::var(name).expect("a variable");
    let store = open(&variable(DATABASE), without_flushes()).await;
    let jobs = dials::size_unless_small(60_u32).map_or(100, |seconds| 200 * seconds);
    let writes = variable(WRITES);
    let mut pace = tokio::time::interval(Duration::from_millis(5));
    let mut longest = Duration::ZERO;
    for _ in 0..jobs {
        pace.tick().await;
        let begun = Instant::now();
        write_job(&store, &writes).await;
        longest = longest.max(begun.elapsed());
    }
    println!("{jobs} jobs, the longest took {longest:?}");
}

/// Runs two writing processes beside three connections that read for 20 ms each, without a gap.
async fn check_log_beside_reads(writes: &str) {
    let (_folder, path) = database();
    let _store = open(&path, SqliteOptions::new()).await;
    // A longer run fills the log by itself.
    if dials::is_small() {
        add_ballast(&path);
    }
    let is_over = AtomicBool::new(false);
    let read = || {
        let connection = Connection::open(&path).expect("a connection");
        let mut largest = 0;
        while !is_over.load(Relaxed) {
            begin_read(&connection);
            thread::sleep(Duration::from_millis(20));
            largest = largest.max(size(&format!("{path}-wal")));
            connection.execute_batch("COMMIT").expect("ended");
        }
        largest
    };
    let (outputs, sizes) = thread::scope(|threads| {
        let readers = [(); 3].map(|()| {
            thread::sleep(Duration::from_millis(7));
            threads.spawn(read)
        });
        let writers = [(); 2].map(|()| child("log::writer", &path).env(WRITES, writes).spawn());
        let outputs = writers.map(|writer| writer?.wait_with_output());
        is_over.store(true, Relaxed);
        (
            outputs,
            readers.map(|reader| reader.join().expect("no panic")),
        )
    });
    for output in outputs {
        let output = output.expect("a child");
        println!("{}", String::from_utf8_lossy(&output.stdout));
        assert!(output.status.success());
    }
    let largest = sizes.into_iter().max().expect("a reader");
    println!("{writes}: the largest log had {largest} bytes");
    assert!((LIMIT / 16..LIMIT).contains(&largest));
}

#[tokio::test]
async fn the_log_stays_short_with_plain_writes() {
    check_log_beside_reads("plain").await;
}

#[tokio::test]
async fn the_log_stays_short_with_transactions() {
    check_log_beside_reads("tx").await;
}

#[tokio::test]
async fn the_log_stays_short_with_joined_transactions() {
    check_log_beside_reads("joined").await;
}

#[tokio::test]
async fn a_long_read_pauses_writers_once_and_the_log_shrinks_after_it() {
    let (_folder, path) = database();
    let store = open(&path, without_flushes()).await;
    add_ballast(&path);
    let reader = Connection::open(&path).expect("a connection");
    begin_read(&reader);
    let log = format!("{path}-wal");
    let mut pauses = 0;
    while size(&log) < LIMIT * 5 / 4 {
        let begun = Instant::now();
        write_job(&store, "plain").await;
        pauses += begun.elapsed().as_secs().min(1);
    }
    assert!(pauses <= 2, "{pauses} pauses; a busy machine may add one");
    drop(reader);
    while size(&log) >= LIMIT {
        assert!(size(&log) < LIMIT * 2);
        write_job(&store, "plain").await;
    }
}
