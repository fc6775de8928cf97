//! Workers whose transactions hold the only writer.

use std::time::Duration;

use alkstore::worker::{Attempt, Done, Failure};
use alkstore::{EnqueueOpts, QueueOpts, StopToken, Store, Tx};
use alkstore_contract_tests::healthy;
use alkstore_sqlite::{Sqlite, SqliteOptions};
use rstest::rstest;
use tokio::time::{sleep, timeout};

use crate::logs::Logs;
use crate::support::{Files, PATIENCE, short_timeout};

const ENDLESS_READ: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n";
const ENDLESS_WRITE: &str = "CREATE TABLE endless AS
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n";

#[tokio::test(flavor = "multi_thread")]
async fn healthy_jobs_run_once() {
    healthy::run(async |connections| {
        let files = Files::new();
        let options = SqliteOptions::new().readers(connections.pool as usize);
        let engine = match connections.over_pool {
            true => options.over_pool(files.pool().await).await,
            false => options.open(&files.database()).await,
        };
        (Store::new(engine.expect("it opens")).boxed(), files)
    })
    .await;
}

#[rstest]
#[tokio::test]
async fn the_end_of_a_transaction_interrupts_its_dropped_statement(
    #[values(ENDLESS_READ, ENDLESS_WRITE)] sql: &'static str,
    #[values(true, false)] drops: bool,
) {
    let files = Files::new();
    let store = files.open().await;
    let mut tx = store.begin_tx().await.expect("it begins");
    tx.publish_tx("stream", &1).await.expect("published");
    let statement = sqlx::query(sql).execute(tx.connection());
    timeout(Duration::from_millis(50), statement)
        .await
        .expect_err("it never ends");
    match drops {
        true => drop(tx),
        false => timeout(PATIENCE, tx.rollback())
            .await
            .expect("in time")
            .expect("rolled back"),
    }
    let next = store
        .with_tx(async |tx| tx.publish_tx("stream", &2).await)
        .await;
    assert_eq!(next.expect("the writer is free"), 1);
}

#[tokio::test]
async fn a_query_over_the_run_limit_is_interrupted() {
    async fn endless(tx: &mut Tx<Sqlite>, _: Attempt<()>, (): ()) -> Result<Done, Failure> {
        sqlx::query(ENDLESS_READ).execute(tx.connection()).await?;
        Ok(Done)
    }
    let files = Files::new();
    let store = files.open().await;
    let work = store
        .queue("work", QueueOpts::default())
        .expect("a queue")
        .typed();
    work.job(&()).send().await.expect("enqueued");
    let worker = store.worker("w", ()).abort_after(Duration::ZERO);
    let source = work.slots(1).run_limit(Duration::from_millis(100));
    let drained = timeout(PATIENCE, worker.handle_tx(source, endless).drain_now()).await;
    assert_eq!(drained.expect("in time").expect("drained").retried, 1);
}

/// The heartbeats time out again and again, and a rival waits for the writer.
#[tokio::test(flavor = "multi_thread")]
async fn a_claim_outlasts_a_transaction_of_another_process() {
    let files = Files::new();
    let (store, rival) = (files.open_with(short_timeout()).await, files.open().await);
    let opts = QueueOpts::default().lease(Duration::from_secs(1));
    let [work, theirs] =
        [&store, &rival].map(|store| store.queue("work", opts.clone()).expect("a queue").typed());
    work.job(&()).send().await.expect("enqueued");
    let (started, stop) = (StopToken::new(), StopToken::new());
    let worker = store.worker("w", (started.clone(), stop.clone())).handle(
        work.slots(1),
        async |attempt, ()| {
            attempt.state.0.cancel();
            attempt.state.1.cancelled().await;
            assert!(!attempt.cancel.is_cancelled());
            Ok(Done)
        },
    );
    let run = tokio::spawn(worker.run(stop.clone()));
    started.cancelled().await;
    let tx = files
        .pool()
        .await
        .begin_with("BEGIN IMMEDIATE")
        .await
        .expect("it begins");
    let (taken, ()) = tokio::join!(theirs.claim_one("rival"), async {
        sleep(Duration::from_millis(2500)).await;
        tx.commit().await.expect("it commits");
    });
    assert!(taken.expect("it claims").is_none());
    stop.cancel();
    assert_eq!(run.await.expect("no panic").expect("it stops").done, 1);
}

#[tokio::test]
async fn deaths_outside_of_workers_are_logged() {
    let files = Files::new();
    let log = Logs::all();
    let deaths = || log.count_at(tracing::Level::ERROR);
    let work = files
        .open()
        .await
        .queue("work", QueueOpts::default())
        .expect("it is valid");
    let expired = EnqueueOpts::default().expires(Duration::ZERO);
    work.clone()
        .typed()
        .each(&[1; 18])
        .__exact(expired.clone())
        .send()
        .await
        .expect("enqueued");
    assert!(work.claim_one("w").await.expect("it works").is_none());
    assert_eq!(deaths(), 18);
    let typed = work.clone().typed();
    for _ in 0..2 {
        let unique = typed.job(&1).unique("key", alkstore::OnConflict::Keep);
        unique
            .__exact(expired.clone())
            .send()
            .await
            .expect("enqueued");
    }
    assert_eq!(deaths(), 19);
    work.enqueue(&1, EnqueueOpts::default())
        .await
        .expect("enqueued");
    let job = work
        .claim_one("w")
        .await
        .expect("it works")
        .expect("it is ready");
    assert!(job.fail(None).await.expect("it works"));
    assert_eq!(deaths(), 21, "the second job of the key has expired too");
}

#[tokio::test]
async fn notices_of_deaths_are_refused_in_utf_16() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("app.db");
    let create = "PRAGMA encoding = 'UTF-16le'; CREATE TABLE app (n)";
    rusqlite::Connection::open(&path)
        .unwrap()
        .execute_batch(create)
        .unwrap();
    let store = alkstore::Store::<alkstore_sqlite::Sqlite>::open(path.to_str().unwrap())
        .await
        .unwrap();
    let queue = store.queue("q", Default::default()).unwrap().typed::<()>();
    let worker = store
        .worker("w", ())
        .handle(queue.deaths(), async |_, _| Ok(()));
    let error = worker.run(alkstore::StopToken::new()).await.unwrap_err();
    assert!(format!("{error:#}").contains("UTF-8"), "{error:#}");
    assert_eq!(store.death_notices().await.unwrap(), []);
}

/// Counts the commit frames in the WAL, since it was last restarted.
fn commits(files: &Files) -> usize {
    let wal = std::fs::read(format!("{}-wal", files.database())).expect("a WAL");
    let page_size = u32::from_be_bytes([wal[8], wal[9], wal[10], wal[11]]) as usize;
    // Only the header of a commit frame has the size of the database.
    wal[32..]
        .chunks_exact(24 + page_size)
        // Frames from before a restart have another salt.
        .take_while(|frame| frame[8..16] == wal[16..24])
        .filter(|frame| frame[4..8] != [0; 4])
        .count()
}

#[rstest]
#[tokio::test]
async fn an_ack_and_the_next_claim_share_a_commit(
    #[values(false, true)] grouped: bool,
) -> alkstore::Result<()> {
    let files = Files::new();
    let store = files.open().await;
    // An open read keeps background checkpoints from restarting the WAL while we count.
    let reader = rusqlite::Connection::open(files.database()).expect("a connection");
    reader.execute_batch("BEGIN").expect("a transaction");
    reader
        .query_row("SELECT count(*) FROM __alkstore_jobs", [], |_| Ok(()))
        .expect("a read");
    let work = store.queue("work", QueueOpts::default())?.typed();
    let numbers = Vec::from_iter(1..=30);
    let source = if grouped {
        work.set_policy(alkstore::Policy::default().group_limit(1))
            .await?;
        work.each(&numbers).group("a").send().await?;
        work.slots(1)
    } else {
        work.each(&numbers).send().await?;
        // Jobs without a group share commits only without prefetch.
        work.slots(1).no_prefetch()
    };
    let before = commits(&files);
    let stop = StopToken::new();
    let worker = store
        .worker("w", stop.clone())
        .handle(source, async |attempt, n: i64| {
            if n == 30 {
                attempt.state.cancel();
            }
            Ok(Done)
        });
    assert_eq!(worker.run(stop).await?.done, 30);
    let commits = commits(&files) - before;
    assert!((30..45).contains(&commits), "{commits} commits for 30 jobs");
    Ok(())
}
