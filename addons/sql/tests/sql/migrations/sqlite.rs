//! Rebuilding tables, and waiting for the write lock.

use alkstore_contract_tests::logs::Logs;
use alkstore_sqlite::{Sqlite, SqliteOptions};

use super::*;

pub(super) const REBUILD: &str = "CREATE TABLE new (id BIGINT PRIMARY KEY, cents BIGINT);
    INSERT INTO new SELECT * FROM orders;
    drop /* the old one */ table orders;
    ALTER TABLE new RENAME TO orders;";

async fn check_rebuilds<E: Engine>(store: &Store<E>) -> Result<()> {
    let by_hand = format!(
        "-- no-transaction\nPRAGMA foreign_keys = OFF; BEGIN; {REBUILD} COMMIT; PRAGMA foreign_keys = ON;"
    );
    let outside = format!("-- no-transaction\n{REBUILD}");
    let mut all = vec![TABLES, REBUILD, &by_hand, REBUILD, &outside];
    apply(store, &all).await?;
    assert_eq!(count(store, "items").await?, 3);
    assert_eq!(count(store, "notes WHERE id = 1").await?, 1);

    all.extend([
        REBUILD,
        "DELETE FROM orders WHERE id = 2 -- no DROP TABLE here",
    ]);
    apply(store, &all).await?;
    assert_eq!(count(store, "items").await?, 2);
    query("DELETE FROM orders").execute(store).await?;
    assert_eq!(count(store, "items").await?, 0);
    Ok(())
}

#[alkstore_test::test(engines(sqlite, SqliteOverPool))]
async fn a_rebuild_keeps_children_and_other_files_still_cascade<E: Engine>(
    db: TestDb<E>,
) -> Result<()> {
    check_rebuilds(db.store()).await
}

#[tokio::test]
async fn a_database_in_memory_is_migrated_once() -> Result<()> {
    let store = Store::<Sqlite>::open(":memory:").await?;
    try_join_all((0..4).map(|_| apply(&store, &[TABLES]))).await?;
    check_rebuilds(&store).await
}

#[tokio::test]
async fn a_file_that_breaks_references_is_rolled_back() -> Result<()> {
    let renames_first = "ALTER TABLE orders RENAME TO old; CREATE TABLE orders (id BIGINT PRIMARY KEY, cents BIGINT);
        INSERT INTO orders SELECT * FROM old; DROP TABLE old;";
    let relies_on_cascade = format!("DELETE FROM orders WHERE id = 2; {REBUILD}");
    let loses_key = REBUILD.replace("PRIMARY KEY", "");
    for (before, file) in [
        ("SELECT 1", renames_first),
        ("DELETE FROM orders; DELETE FROM notes", renames_first),
        ("SELECT 1", &relies_on_cascade),
        ("SELECT 1", &loses_key),
        ("SELECT 1", "DROP TABLE orders"),
    ] {
        let store = Store::<Sqlite>::open(":memory:").await?;
        apply(&store, &[TABLES, before]).await?;
        let items = count(&store, "items").await?;
        let error = apply(&store, &[TABLES, before, file]).await.unwrap_err();
        let fault = if file == relies_on_cascade {
            "has rows with children"
        } else {
            "break references"
        };
        for part in ["migration 3", fault, "split the file", "migrate_accepting"] {
            assert!(error.to_string().contains(part), "{error}");
        }
        assert_eq!(count(&store, "items JOIN orders USING (id)").await?, items);
        let drops_all = "DROP TABLE orders; DROP TABLE items; DROP TABLE notes";
        apply(&store, &[TABLES, before, drops_all]).await?;
    }
    Ok(())
}

#[alkstore_test::test(engines(sqlite))]
async fn references_that_were_already_broken_block_nothing(db: TestDb) -> Result<()> {
    let broken = "-- no-transaction
        PRAGMA foreign_keys = OFF; INSERT INTO items VALUES (9);
        CREATE TABLE mismatched (cents REFERENCES orders (cents)); CREATE TABLE lost (id REFERENCES gone)";
    apply(db.store(), &[TABLES, broken, REBUILD]).await?;
    assert_eq!(count(db.store(), "items").await?, 4);
    Ok(())
}

#[alkstore_test::test(engines(sqlite))]
async fn it_outwaits_the_busy_timeout_and_warns(db: TestDb) -> Result<()> {
    let logs = Logs::warnings();
    let impatient = SqliteOptions::new().busy_timeout(SECOND / 10);
    let store = Store::new(impatient.open(db.url()).await?);
    let tx = db.store().begin_tx().await?;
    let release = async {
        sleep(11 * SECOND).await;
        drop(tx);
    };
    tokio::join!(apply(&store, &[TABLES]), release).0?;
    assert!(logs.count("waiting for an open transaction") > 0);
    assert_eq!(count(&store, "items").await?, 3);
    Ok(())
}

/// sqlx misreads a `*` that it prepares against an outdated schema.
#[alkstore_test::test(engines(sqlite, SqliteOverPool))]
async fn plain_sqlx_sees_the_new_schema<E: Engine>(db: TestDb<E>) -> Result<()> {
    let all = [
        TABLES,
        "ALTER TABLE notes ADD body TEXT DEFAULT 'hello'",
        "ALTER TABLE notes ADD n",
    ];
    let other = db.open().await?;
    for applied in 1..=3 {
        if applied == 3 {
            apply(&other, &all).await?;
        }
        apply(db.store(), &all[..applied]).await?;
        let mut tx = db.store().begin_tx().await?;
        let Connection::Sqlite(sqlite) = connection(&mut tx)? else {
            unreachable!();
        };
        let rows = sqlx::query("SELECT * FROM notes").fetch_all(sqlite).await?;
        assert_eq!(Vec::from_iter(rows.iter().map(sqlx::Row::len)), [applied]);
        timeout(20 * SECOND, tx.commit()).await??;
    }
    Ok(())
}
