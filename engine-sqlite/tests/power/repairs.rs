//! Opening and closing around a failed flush.

use std::sync::Arc;

use alkstore::{SECOND, Store};
use alkstore_sqlite::{Sqlite, SqliteOptions};
use futures::FutureExt as _;
use rstest::rstest;
use rusqlite::Connection;
use tokio::time::sleep;

use crate::disk::{ANY_THREAD, Disk};
use crate::holes::{assert_is_intact, fail_in_another_program, send_large, ten_orders};
use crate::support::{MOMENT, Mode, NEWEST_ORDER, ORDER, open, order, until_visible};

/// Returns a connection that keeps a log with one order, which no store has seen.
async fn another_programs_log(disk: &Disk) -> Connection {
    ten_orders(disk, Mode::Default).await.close().await;
    let connection = Connection::open(disk.path()).expect("it opens");
    connection.execute_batch(ORDER).expect("inserted");
    connection
}

/// Fails an order's flush, and returns a connection whose transaction holds up the repair.
async fn fail_beside_a_writer(disk: &Arc<Disk>, store: &Store<Sqlite>) -> Connection {
    let other = Connection::open(disk.path()).expect("it opens");
    let stall = disk.stall();
    disk.fail_once(ANY_THREAD);
    let begin = async {
        until_visible(disk, NEWEST_ORDER, 11).await;
        other.execute_batch("BEGIN IMMEDIATE").expect("begun");
        drop(stall);
    };
    tokio::join!(order(store), begin).0.expect_err("it failed");
    other
}

#[rstest]
#[tokio::test]
async fn opening_repairs_a_hole_that_no_store_has_heard_of(#[values(false, true)] discards: bool) {
    let disk = Disk::new();
    ten_orders(&disk, Mode::Default).await.close().await;
    if discards {
        disk.discard_on_failure();
    }
    let _keeps_the_log = fail_in_another_program(&disk);

    let store = open(&disk.path(), Mode::Default).await;
    order(&store).await.expect("committed");
    assert_is_intact(&disk.cut(None, || ()).0.path(), 11);
}

#[rstest]
#[tokio::test]
async fn opening_needs_neither_the_write_lock_nor_room(#[values(false, true)] is_full: bool) {
    let disk = Disk::new();
    let other = another_programs_log(&disk).await;
    match is_full {
        true => disk.set_full(true),
        false => other.execute_batch("BEGIN IMMEDIATE").expect("begun"),
    }
    let store = open(&disk.path(), Mode::Default).await;
    store.ping().await.expect("it reads");
}

/// SQLite can't rebuild its index during a checkpoint, and all reads would wait for that.
#[tokio::test]
async fn opening_beside_a_slow_checkpoint_blocks_no_reader() {
    let disk = Disk::new();
    let other = another_programs_log(&disk).await;
    let (stall, flushes, path) = (disk.stall(), disk.flushes(), disk.path());
    let checkpoint = move || other.query_row("PRAGMA wal_checkpoint", [], |_| Ok(()));
    let checkpoint = std::thread::spawn(checkpoint);
    while disk.flushes() == flushes {
        sleep(MOMENT / 10).await;
    }
    let read = async move {
        let _stall = stall;
        sleep(MOMENT).await;
        assert_is_intact(&path, 11);
    };
    let path = disk.path();
    tokio::join!(open(&path, Mode::Default), read);
    checkpoint.join().expect("no panic").expect("it ends");
}

#[tokio::test]
async fn an_empty_log_without_its_database_is_ignored() {
    let disk = Disk::new();
    std::fs::write(format!("{}-wal", disk.path()), "").expect("written");
    ten_orders(&disk, Mode::Default).await;
}

/// SQLite's automatic checkpoints ignore a failed flush.
#[tokio::test]
async fn opening_runs_no_checkpoint() {
    let disk = Disk::new();
    let store = ten_orders(&disk, Mode::Default).await;
    store.try_lock("expired", "me", 1).await.expect("locked");
    store.close().await;
    let other = Connection::open(disk.path()).expect("it opens");
    let grow = "PRAGMA wal_autocheckpoint = 0; UPDATE __alkstore_locks SET expires_at = 1;
        CREATE TABLE files AS SELECT zeroblob(5000000)";
    other.execute_batch(grow).expect("written");
    let size = || std::fs::metadata(disk.path()).expect("a file").len();
    let before = size();
    let _store = open(&disk.path(), Mode::Default).await;
    assert_eq!(size(), before);
}

/// The process may exit right afterwards.
#[tokio::test]
async fn closing_waits_for_the_repair() {
    let disk = Disk::new();
    let failed = ten_orders(&disk, Mode::Default).await;
    disk.set_flush_time(MOMENT);
    disk.fail_once(ANY_THREAD);
    order(&failed).await.expect_err("it isn't on disk");
    failed.close().await;
    assert_is_intact(&disk.cut(None, || ()).0.path(), 11);
}

#[tokio::test]
async fn closing_lets_the_repair_wait_for_a_brief_writer() {
    let disk = Disk::new();
    let failed = ten_orders(&disk, Mode::Default).await;
    let other = fail_beside_a_writer(&disk, &failed).await;
    let close = failed.close().map(|()| disk.cut(None, || ()).0);
    let end = sleep(MOMENT).map(|()| other.execute_batch("ROLLBACK").expect("rolled back"));
    assert_is_intact(&tokio::join!(close, end).0.path(), 11);
}

#[tokio::test]
async fn a_flush_that_fails_while_opening_is_recorded() {
    let disk = Disk::new();
    let other = another_programs_log(&disk).await;
    disk.fail_once(ANY_THREAD);
    let (options, path) = (SqliteOptions::new().busy_timeout(MOMENT), disk.path());
    options.clone().open(&path).await.expect_err("it fails");
    other.execute_batch("BEGIN IMMEDIATE").expect("begun");
    options.open(&path).await.expect_err("it must repair");
}

#[tokio::test]
async fn closing_hears_of_another_programs_failed_flush() {
    let disk = Disk::new();
    let store = ten_orders(&disk, Mode::Default).await;
    disk.tell_every_descriptor();
    let _other = fail_in_another_program(&disk);
    store.close().await;
    disk.forget_descriptors();
    let reopened = open(&disk.path(), Mode::Default).await;
    order(&reopened).await.expect("committed");
    assert_is_intact(&disk.cut(None, || ()).0.path(), 11);
}

/// The transaction's connection is opened too late to hear of the failure by itself.
#[tokio::test]
async fn the_first_transaction_over_a_pool_hears_of_another_programs_failed_flush() {
    let disk = Disk::new();
    ten_orders(&disk, Mode::Default).await.close().await;
    let store = open(&disk.path(), Mode::DefaultPool).await;
    disk.tell_every_descriptor();
    let _other = fail_in_another_program(&disk);
    assert!(order(&store).await.expect_err("it is refused").is_fatal());
}

#[tokio::test]
async fn closing_waits_for_a_slow_checkpoint_that_fails() {
    let disk = Disk::new();
    let store = ten_orders(&disk, Mode::Normal).await;
    let other = Connection::open(disk.path()).expect("it opens");
    other.execute_batch(ORDER).expect("inserted");
    let (stall, flushes) = (disk.stall(), disk.flushes());
    disk.fail_once("alkstore-sqlite-checkpoint");
    send_large(&store, 1_000_000).await.expect("sent");
    while disk.flushes() == flushes {
        sleep(MOMENT / 10).await;
    }
    // This is longer than closing waits for anything else.
    tokio::join!(store.close(), sleep(6 * SECOND).map(|()| drop(stall)));
    let reopened = open(&disk.path(), Mode::Default).await;
    order(&reopened).await.expect("committed");
    assert_is_intact(&disk.cut(None, || ()).0.path(), 12);
}

/// It holds only the old database's lock, so it would overwrite the new one's commits.
#[tokio::test]
async fn a_repair_leaves_another_database_at_the_same_path_alone() {
    let disk = Disk::new();
    let failed = ten_orders(&disk, Mode::Default).await;
    let other = fail_beside_a_writer(&disk, &failed).await;
    let log = format!("{}-wal", disk.path());
    std::fs::remove_file(&log).expect("removed");
    std::fs::write(&log, "another log").expect("written");
    let modified = || std::fs::metadata(&log).and_then(|log| log.modified()).ok();
    let before = modified();
    sleep(MOMENT).await;
    other.execute_batch("ROLLBACK").expect("rolled back");
    sleep(MOMENT).await;
    assert_eq!(modified(), before);
}
