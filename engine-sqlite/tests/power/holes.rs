//! A failed flush leaves a hole in the log. It must not cost acknowledged commits, or corrupt the database.

use alkstore::{QueueOpts, Result, SECOND, Store};
use alkstore_sqlite::Sqlite;
use futures::FutureExt as _;
use rstest::rstest;
use rusqlite::Connection;
use tokio::time::{sleep, timeout};

use crate::disk::{ANY_THREAD, Disk};
use crate::support::{
    DAMAGE, MOMENT, Mode, NEWEST_ORDER, ORDER, create, end_log, number, open, order, try_number,
    until_visible,
};

pub(crate) async fn send_large(store: &Store<Sqlite>, bytes: usize) -> Result<i64> {
    let large = store.queue("large", QueueOpts::default())?;
    large.typed().job(&"x".repeat(bytes)).send().await
}

pub(crate) async fn ten_orders(disk: &Disk, mode: Mode) -> Store<Sqlite> {
    let store = create(disk, mode).await;
    for _ in 0..10 {
        order(&store).await.expect("committed");
    }
    store
}

pub(crate) fn assert_is_intact(path: &str, orders: i64) {
    assert_eq!(
        [NEWEST_ORDER, DAMAGE].map(|sql| number(path, sql)),
        [orders, 0]
    );
}

/// Commits through a connection of the application, which is the only one to hear that a flush fails.
pub(crate) fn fail_in_another_program(disk: &Disk) -> Connection {
    let connection = Connection::open(disk.path()).expect("it opens");
    let notes = "PRAGMA synchronous = NORMAL; INSERT INTO notes DEFAULT VALUES;
        INSERT INTO notes DEFAULT VALUES; INSERT INTO notes DEFAULT VALUES";
    connection.execute_batch(notes).expect("inserted");
    disk.fail_once(ANY_THREAD);
    let checkpoint = connection.query_row("PRAGMA wal_checkpoint", [], |_| Ok(()));
    checkpoint.expect_err("the flush fails");
    connection
}

async fn until(is_done: impl AsyncFn() -> bool) {
    let wait = async {
        while !is_done().await {
            sleep(MOMENT / 10).await;
        }
    };
    timeout(30 * SECOND, wait).await.expect("it happens");
}

/// The failed store stays open, so that the log and its hole outlive it as they do a crash.
#[tokio::test]
async fn a_commit_after_reopening_survives_despite_an_earlier_failed_flush() {
    let disk = Disk::new();
    let failed = create(&disk, Mode::Default).await;
    disk.fail_once(ANY_THREAD);
    order(&failed).await.expect_err("it isn't on disk");

    let reopened = open(&disk.path(), Mode::Default).await;
    let id = order(&reopened).await.expect("committed");
    assert_eq!(number(&disk.cut(None, || ()).0.path(), NEWEST_ORDER), id);
}

#[rstest]
#[tokio::test]
async fn another_program_cannot_hide_a_failed_flush(
    #[values(Mode::Default, Mode::DefaultPool, Mode::NormalPool)] mode: Mode,
) {
    let disk = Disk::new();
    let store = ten_orders(&disk, mode).await;
    disk.tell_every_descriptor();
    let _other = fail_in_another_program(&disk);
    let error = order(&store).await.expect_err("the log has a hole");
    assert!(error.is_fatal(), "{error:#}");
}

#[tokio::test]
async fn the_applications_own_commits_survive_after_a_failed_flush() {
    let disk = Disk::new();
    let failed = ten_orders(&disk, Mode::Default).await;
    disk.fail_once(ANY_THREAD);
    order(&failed).await.expect_err("it isn't on disk");
    until(async || !disk.has_holes()).await;
    let order = sqlx::query(ORDER).execute(failed.engine().pool()).await;
    let id = order.expect("committed").last_insert_rowid();
    assert_is_intact(&disk.cut(None, || ()).0.path(), id);
}

/// The repair may have removed a commit that the other store was waiting for.
#[tokio::test]
async fn a_repair_does_not_hide_the_failure_from_another_store() {
    let disk = Disk::new();
    let failed = create(&disk, Mode::Default).await;
    let other = open(&disk.path(), Mode::Default).await;
    disk.fail_once(ANY_THREAD);
    order(&failed).await.expect_err("it isn't on disk");
    let reopened = open(&disk.path(), Mode::Default).await;
    assert!(order(&other).await.expect_err("it is refused").is_fatal());
    order(&reopened).await.expect("only older stores fail");
}

#[rstest]
#[tokio::test]
async fn another_stores_failed_flush_is_final_too(
    #[values(Mode::Default, Mode::DefaultPool)] own_mode: Mode,
    #[values(Mode::Default, Mode::Normal)] mode: Mode,
) {
    let disk = Disk::new();
    let store = create(&disk, own_mode).await;
    let other = open(&disk.path(), mode).await;
    disk.fail_once(ANY_THREAD);
    // This is large enough to start a checkpoint, which is the only flush with `Normal`.
    send_large(&other, 1_000_000).await.ok();
    until(async || other.ping().await.is_err()).await;
    assert!(
        order(&store)
            .await
            .expect_err("the log has a hole")
            .is_fatal()
    );
}

/// The failed commit grows the database, so the hole includes page 1.
#[rstest]
#[tokio::test]
async fn a_failed_flush_corrupts_nothing_if_its_pages_are_discarded(
    #[values(Mode::Default, Mode::NormalPool)] mode: Mode,
    #[values(false, true)] is_closed: bool,
) {
    let disk = Disk::new();
    let failed = ten_orders(&disk, mode).await;
    disk.discard_on_failure();
    disk.fail_once(ANY_THREAD);
    send_large(&failed, 20_000)
        .await
        .expect_err("it isn't on disk");
    if is_closed {
        failed.close().await;
        failed.engine().pool().close().await;
    }

    let reopened = open(&disk.path(), Mode::Default).await;
    order(&reopened).await.expect("committed");
    assert_is_intact(&disk.cut(None, || ()).0.path(), 11);
}

#[tokio::test]
async fn the_repair_waits_for_a_transaction_that_outlasts_the_store() {
    let disk = Disk::new();
    let failed = ten_orders(&disk, Mode::NormalPool).await;
    let pool = failed.engine().pool();
    let stall = disk.stall();
    disk.fail_once(ANY_THREAD);
    let begin = async move {
        let _stall = stall;
        sleep(MOMENT).await;
        pool.begin_with("BEGIN IMMEDIATE").await.expect("begun")
    };
    let begin = until_visible(&disk, NEWEST_ORDER, 11).then(|()| begin);
    let (ordered, tx) = tokio::join!(order(&failed), begin);
    ordered.expect_err("it isn't on disk");
    disk.evict_holes();
    failed.close().await;
    tx.rollback().await.expect("rolled back");
    pool.close().await;
    until(async || try_number(&disk.path(), NEWEST_ORDER) == Ok(10)).await;
    assert_is_intact(&disk.path(), 10);
}

/// Recovery would stop at the hole, and replay older pages over those that were copied from beyond it.
#[rstest]
#[tokio::test]
async fn no_store_checkpoints_a_log_with_a_hole(#[values(Mode::Default, Mode::Normal)] mode: Mode) {
    let disk = Disk::new();
    let failed = ten_orders(&disk, Mode::Default).await;
    let other = open(&disk.path(), mode).await;
    end_log(&disk);
    order(&failed).await.expect("committed");
    disk.set_flush_time(MOMENT / 3);
    disk.fail_once(ANY_THREAD);
    let note = alkstore_sql::query("INSERT INTO notes DEFAULT VALUES").execute(&failed);
    note.await.expect_err("it isn't on disk");
    send_large(&other, 1_000_000).await.ok();
    sleep(SECOND).await;
    order(&other)
        .await
        .expect_err("it has heard of the failure");
    assert_is_intact(&disk.cut(None, || ()).0.path(), 11);
}

#[tokio::test]
async fn a_read_from_before_the_repair_cannot_become_a_write() {
    let disk = Disk::new();
    let failed = ten_orders(&disk, Mode::NormalPool).await;
    let pool = failed.engine().pool();
    let stall = disk.stall();
    disk.discard_on_failure();
    disk.fail_once(ANY_THREAD);
    let read = async {
        until_visible(&disk, NEWEST_ORDER, 11).await;
        let mut tx = pool.begin().await.expect("begun");
        let read = sqlx::query("SELECT * FROM notes").execute(&mut *tx).await;
        read.expect("read");
        drop(stall);
        tx
    };
    let (ordered, mut tx) = tokio::join!(order(&failed), read);
    ordered.expect_err("it isn't on disk");
    failed.close().await;
    until(async || try_number(&disk.path(), NEWEST_ORDER) == Ok(10)).await;
    let note = sqlx::query("INSERT INTO notes DEFAULT VALUES").execute(&mut *tx);
    note.await.expect_err("its snapshot is stale");
    tx.commit().await.expect("committed");
    pool.close().await;
    assert_is_intact(&disk.path(), 10);
}

#[tokio::test]
async fn a_failed_checkpoint_is_final_with_normal_too() {
    let disk = Disk::new();
    let store = create(&disk, Mode::Normal).await;
    disk.discard_on_failure();
    disk.fail_once(ANY_THREAD);
    send_large(&store, 1_000_000).await.expect("sent");
    until(async || store.ping().await.is_err()).await;
    assert!(order(&store).await.expect_err("it is refused").is_fatal());
    store.close().await;
    assert_eq!(number(&disk.path(), DAMAGE), 0);
}

#[rstest]
#[tokio::test]
async fn a_store_that_only_renews_a_lock_notices_the_hole(
    #[values(Mode::Default, Mode::Normal)] mode: Mode,
) {
    let disk = Disk::new();
    let failed = create(&disk, Mode::Default).await;
    let other = open(&disk.path(), mode).await;
    let lost = other.run_locked("books", SECOND, async |lock| {
        disk.fail_once(ANY_THREAD);
        order(&failed).await.expect_err("it isn't on disk");
        Ok::<_, alkstore::Error>(timeout(30 * SECOND, lock.lost.cancelled()).await.is_ok())
    });
    assert_eq!(lost.await.expect("it ran"), Some(true));
    let read = other.stream("s").expect("a stream").get_offset("c").await;
    assert!(read.expect_err("reads fail too").is_fatal());
}
