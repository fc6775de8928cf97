//! When foreign keys are off on SQLite, and what a rebuild may lose.

use alkstore_sqlite::Sqlite;

use super::sqlite::REBUILD;
use super::*;

const PLANS: &str = "CREATE TABLE plans (id INTEGER PRIMARY KEY, name TEXT);
    CREATE TABLE subscriptions (plan REFERENCES plans ON DELETE CASCADE ON UPDATE CASCADE);
    INSERT INTO plans VALUES (1, 'a'), (2, 'b'); INSERT INTO subscriptions VALUES (1), (1), (2);";

async fn open() -> Result<Store<Sqlite>> {
    Ok(Store::<Sqlite>::open(":memory:").await?)
}

#[tokio::test]
async fn a_file_can_turn_the_keys_off() -> Result<()> {
    let replace = "DELETE FROM plans; INSERT INTO plans VALUES (1, 'x'), (2, 'y');";
    for file in [
        format!("PRAGMA foreign_keys = OFF; {replace}"),
        format!("pragma main.foreign_keys('no'); BEGIN; {replace} COMMIT; PRAGMA foreign_keys=ON;"),
        format!("COMMIT; PRAGMA foreign_keys=0; BEGIN; {REBUILD} {replace} COMMIT; BEGIN"),
    ] {
        let store = open().await?;
        apply(&store, &[TABLES, PLANS, &file]).await?;
        assert_eq!(count(&store, "subscriptions").await?, 3, "{file}");
    }
    let leaves_orphans = "PRAGMA foreign_keys = OFF; DELETE FROM plans";
    assert_refused(
        &open().await?,
        &[PLANS, leaves_orphans],
        &["break references"],
    )
    .await;
    Ok(())
}

#[tokio::test]
async fn a_file_without_a_transaction_turns_them_off_where_it_says() -> Result<()> {
    let store = open().await?;
    let file = format!(
        "-- no-transaction\nDELETE FROM plans WHERE id = 1; PRAGMA foreign_keys = OFF; {REBUILD}"
    );
    apply(&store, &[TABLES, PLANS, &file]).await?;
    assert_eq!(count(&store, "subscriptions").await?, 1);
    let too_late = format!("-- no-transaction\nBEGIN; PRAGMA foreign_keys = OFF; {REBUILD} COMMIT");
    assert_refused(&store, &[TABLES, PLANS, &file, &too_late], &["children"]).await;
    assert_eq!(count(&store, "items").await?, 3);
    Ok(())
}

#[tokio::test]
async fn dropping_a_table_that_none_refers_to_keeps_the_cascades() -> Result<()> {
    for drop in [
        "CREATE TEMP TABLE t (n); DROP TABLE t",
        "CREATE TEMP TABLE orders (n); DROP TABLE orders",
        "DROP TABLE IF EXISTS missing; DROP TABLE notes",
        "DROP TABLE notes; DROP TABLE items; DROP TABLE orders",
    ] {
        let store = open().await?;
        let file = format!(
            "DELETE FROM plans WHERE id = 1; INSERT INTO plans VALUES (1, 'other'); {drop}"
        );
        apply(&store, &[TABLES, PLANS, &file]).await?;
        assert_eq!(count(&store, "subscriptions").await?, 1, "{drop}");
    }
    Ok(())
}

#[tokio::test]
async fn a_rebuild_keeps_children_that_the_same_file_has_created() -> Result<()> {
    let store = open().await?;
    let quoted = REBUILD.replace("table orders", "TABLE IF EXISTS main.\"Orders\"");
    apply(&store, &[&format!("{TABLES} {quoted}")]).await?;
    assert_eq!(count(&store, "items").await?, 3);
    Ok(())
}

#[tokio::test]
async fn a_rebuild_may_not_skip_another_parents_actions() -> Result<()> {
    let store = open().await?;
    for change in [
        "DELETE FROM plans WHERE id = 1; INSERT INTO plans VALUES (1, 'other')",
        "UPDATE plans SET id = id + 2; UPDATE plans SET id = 5 - id",
    ] {
        for start in ["\n", "-- no-transaction\n"] {
            let file = format!("{start}{change}; {REBUILD}");
            let parts = ["3_file.sql, line 2:", "\"plans\"", "split the file"];
            assert_refused(&store, &[TABLES, PLANS, &file], &parts).await;
        }
    }
    let harmless = format!("UPDATE plans SET name = 'x'; {REBUILD} ALTER TABLE plans DROP name");
    apply(&store, &[TABLES, PLANS, &harmless]).await?;
    assert_eq!(count(&store, "subscriptions").await?, 3);
    Ok(())
}

#[tokio::test]
async fn a_rebuild_may_only_lose_what_it_names() -> Result<()> {
    for (create, drop) in [
        (
            "CREATE TRIGGER rule AFTER UPDATE ON orders BEGIN SELECT CASE WHEN 1 THEN 1 END; SELECT 2; END;",
            "DROP TRIGGER rule;",
        ),
        (
            "CREATE UNIQUE INDEX rule ON orders (cents);",
            "DROP INDEX rule;",
        ),
    ] {
        let store = open().await?;
        assert_refused(
            &store,
            &[TABLES, create, REBUILD],
            &["3_file.sql", "\"rule\""],
        )
        .await;
        assert_eq!(count(&store, "sqlite_schema WHERE name = 'rule'").await?, 1);
        let recreates = format!("{REBUILD} {create}");
        let names = format!("{drop} {REBUILD} {create}");
        let renames = format!("{REBUILD} {}", create.replace("rule", "other"));
        let removes = "DROP TABLE items; DROP TABLE notes; DROP TABLE orders";
        apply(
            &store,
            &[TABLES, create, &recreates, &names, &renames, removes],
        )
        .await?;
    }
    Ok(())
}

/// Checking another table's references would fail here, as well as take time.
#[tokio::test]
async fn a_rebuild_checks_only_the_tables_concerned() -> Result<()> {
    let store = open().await?;
    let unreadable = "-- no-transaction
        CREATE TABLE other (plan REFERENCES plans); PRAGMA writable_schema = ON;
        UPDATE sqlite_schema SET rootpage = (SELECT rootpage FROM sqlite_schema WHERE name = 'by_name') WHERE name = 'other'";
    let all = [
        TABLES,
        PLANS,
        "CREATE INDEX by_name ON plans (name)",
        unreadable,
        REBUILD,
    ];
    apply(&store, &all).await?;
    assert_eq!(count(&store, "items").await?, 3);
    Ok(())
}
