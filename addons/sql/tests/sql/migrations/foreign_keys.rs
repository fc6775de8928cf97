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
        let renames = format!("{drop} {REBUILD} {}", create.replace("rule", "other"));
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

#[tokio::test]
async fn a_similar_name_or_another_rule_hides_no_loss() -> Result<()> {
    let trigger = "CREATE TRIGGER rule AFTER UPDATE ON orders BEGIN SELECT 1; END;";
    let unique = "CREATE TABLE t (id INTEGER PRIMARY KEY, n); CREATE UNIQUE INDEX rule ON t (n)";
    let view = "CREATE VIEW v AS SELECT 1 AS n;";
    let on_view = format!("{view} CREATE TRIGGER rule INSTEAD OF INSERT ON v BEGIN SELECT 1; END");
    for (create, loses) in [
        (
            trigger,
            format!("{REBUILD} CREATE INDEX rules ON orders (cents)"),
        ),
        (
            trigger,
            format!("{REBUILD} {}", trigger.replace("rule", "other")),
        ),
        (
            unique,
            "DROP TABLE t; CREATE TABLE t (id BIGINT PRIMARY KEY, n)".to_owned(),
        ),
        (unique, "DROP TABLE t; CREATE TABLE t (id, n, m UNIQUE)".to_owned()),
        (unique, "DROP TABLE t; CREATE TABLE t (id, n); CREATE UNIQUE INDEX part ON t (n) WHERE id > 9".to_owned()),
        (unique, "CREATE TABLE new (id, n); CREATE UNIQUE INDEX IF NOT EXISTS rule ON new (n); DROP TABLE t; ALTER TABLE new RENAME TO t".to_owned()),
        (
            "CREATE TABLE t (n UNIQUE); CREATE UNIQUE INDEX rule ON t (n COLLATE NOCASE)",
            "DROP TABLE t; CREATE TABLE t (n UNIQUE, rule)".to_owned(),
        ),
        (unique, "DROP TABLE t; CREATE TABLE t (id, renamed)".to_owned()),
        (&on_view, format!("DROP VIEW v; {view}")),
    ] {
        assert_refused(&open().await?, &[TABLES, create, &loses], &["\"rule\""]).await;
    }
    for keeps in ["id, n UNIQUE", "id, n TEXT PRIMARY KEY", "id"] {
        apply(
            &open().await?,
            &[unique, &format!("DROP TABLE t; CREATE TABLE t ({keeps})")],
        )
        .await?;
    }
    Ok(())
}

const REUSE_ID: &str = "DELETE FROM plans WHERE id = 1; INSERT INTO plans VALUES (1, 'other');";

#[tokio::test]
async fn only_the_statements_between_the_files_pragmas_may_skip_an_action() -> Result<()> {
    let (off, on) = ("PRAGMA foreign_keys = OFF;", "PRAGMA foreign_keys = ON;");
    let rebuild = format!("COMMIT; {off} BEGIN; {REBUILD} COMMIT; {on} BEGIN;");
    let store = open().await?;
    for file in [
        format!("{off} {on} {REUSE_ID}"),
        format!("{REUSE_ID} {rebuild}"),
        format!("{REBUILD} INSERT OR REPLACE INTO plans VALUES (1, 'other')"),
    ] {
        assert_refused(
            &store,
            &[TABLES, PLANS, &file],
            &["\"plans\"", "split the file"],
        )
        .await;
    }
    apply(
        &store,
        &[TABLES, PLANS, &format!("{ADD_ITEM}; {rebuild} {ADD_ITEM}")],
    )
    .await?;
    assert_eq!(
        (
            count(&store, "items").await?,
            count(&store, "subscriptions").await?
        ),
        (5, 3)
    );

    for accepted in [
        format!("{REUSE_ID} {rebuild}"),
        format!(
            "CREATE TEMP TABLE t (n); {REUSE_ID} DROP TABLE t; DROP TABLE notes; COMMIT; VACUUM; BEGIN"
        ),
    ] {
        let (store, all) = (open().await?, files(&[TABLES, PLANS, &accepted]));
        alkstore_sql::migrate_accepting(&store, &all, &all, &[3]).await?;
        assert_eq!(
            (
                count(&store, "items").await?,
                count(&store, "subscriptions").await?
            ),
            (3, 1)
        );
    }
    Ok(())
}

#[tokio::test]
async fn a_rebuild_in_an_attached_database_keeps_its_children() -> Result<()> {
    let file = "ATTACH ':memory:' AS other; CREATE TABLE other.p (id INTEGER PRIMARY KEY);
        CREATE TABLE other.c (p REFERENCES p ON DELETE CASCADE); INSERT INTO p VALUES (1); INSERT INTO c VALUES (1);
        DROP TABLE other.p; CREATE TABLE kept AS SELECT * FROM c";
    let store = open().await?;
    apply(&store, &[file]).await?;
    assert_eq!(count(&store, "kept").await?, 1);
    Ok(())
}

#[tokio::test]
async fn a_rebuild_copes_with_old_orphans_and_references_to_itself() -> Result<()> {
    let chain = "WITH RECURSIVE n(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM n WHERE id < 1500)
        INSERT INTO t SELECT id, nullif(id - 1, 0) FROM n";
    for reference in [
        "plans",
        "plans DEFERRABLE INITIALLY DEFERRED",
        "TABLE ON DELETE RESTRICT",
        "TABLE ON DELETE CASCADE",
    ] {
        let create = |table| {
            let reference = reference.replace("TABLE", table);
            format!("CREATE TABLE {table} (id INTEGER PRIMARY KEY, parent REFERENCES {reference});")
        };
        let fill = format!(
            "-- no-transaction\nPRAGMA foreign_keys = OFF; {} {chain}",
            create("t")
        );
        let rebuild = "INSERT INTO new SELECT * FROM t; DROP TABLE t; ALTER TABLE new RENAME TO t;";
        let (store, rebuild) = (open().await?, format!("{} {rebuild}", create("new")));
        let breaks = format!("{rebuild} INSERT INTO t VALUES (0, -1)");
        assert_refused(&store, &[PLANS, &fill, &breaks], &["break references"]).await;
        apply(&store, &[PLANS, &fill, &rebuild]).await?;
        assert_eq!(count(&store, "t").await?, 1500, "{reference}");
    }
    Ok(())
}

#[tokio::test]
async fn a_rebuild_may_not_break_references_through_a_trigger() -> Result<()> {
    let tables = "CREATE TABLE p (id INTEGER PRIMARY KEY); CREATE TABLE c (p REFERENCES p); CREATE TABLE log (atomic);
        INSERT INTO p VALUES (1); INSERT INTO c VALUES (1);
        CREATE TRIGGER clear AFTER INSERT ON log BEGIN SELECT CASE WHEN 1 THEN new.atomic END; DELETE FROM p; END";
    let file = format!("{REBUILD} INSERT INTO log VALUES (1)");
    assert_refused(
        &open().await?,
        &[TABLES, tables, &file],
        &["\"p\"", "split the file"],
    )
    .await;
    Ok(())
}

#[tokio::test]
async fn no_row_loses_its_children_while_the_keys_are_off() -> Result<()> {
    for action in ["NO ACTION", "RESTRICT", "SET NULL"] {
        let plans = PLANS.replace("DELETE CASCADE", &format!("DELETE {action}"));
        for earlier in [&*plans, "SELECT 1"] {
            let created = if earlier == plans { "" } else { &plans };
            let file = format!("{created} {REBUILD} {REUSE_ID}");
            assert_refused(
                &open().await?,
                &[TABLES, earlier, &file],
                &["split the file"],
            )
            .await;
        }
    }
    let store = open().await?;
    for change in [
        "DELETE FROM orders",
        "INSERT INTO plans VALUES (3, 'c'); UPDATE OR REPLACE plans SET id = 2 WHERE id = 3",
        "CREATE UNIQUE INDEX i ON plans (name); REPLACE INTO plans VALUES (5, 'b'), (2, 'other')",
        "CREATE TABLE t (id PRIMARY KEY, up REFERENCES t); INSERT INTO t VALUES (1, NULL), (2, 1);
            DELETE FROM t WHERE id = 1; INSERT INTO t VALUES (1, NULL)",
        "WITH new AS (SELECT 1, 'other') INSERT OR REPLACE INTO plans SELECT * FROM new",
    ] {
        let file = format!("{REBUILD} {change}");
        assert_refused(&store, &[TABLES, PLANS, &file], &["split the file"]).await;
    }
    let childless = format!(
        "REPLACE INTO plans VALUES (9, 'new'); DELETE FROM subscriptions WHERE plan = 1; {REUSE_ID} {REBUILD}"
    );
    apply(&store, &[TABLES, PLANS, &childless]).await?;
    assert_eq!(count(&store, "plans").await?, 3);
    Ok(())
}

#[tokio::test]
async fn an_unrelated_drop_excuses_no_violation() -> Result<()> {
    for start in ["", "-- no-transaction\nATTACH ':memory:' AS other;"] {
        let file = format!("{start} UPDATE OR ABORT subscriptions SET plan = 9; DROP TABLE notes");
        assert_refused(&open().await?, &[TABLES, PLANS, &file], &["FOREIGN KEY"]).await;
    }
    Ok(())
}

#[tokio::test]
async fn an_accepted_file_is_not_refused_halfway() -> Result<()> {
    for (rest, items) in [
        (
            format!("{REBUILD} COMMIT; PRAGMA foreign_keys = OFF; BEGIN; SELECT 1"),
            3,
        ),
        (
            "ALTER TABLE orders RENAME TO gone; DROP TABLE gone".to_owned(),
            3,
        ),
        (
            "COMMIT; PRAGMA foreign_keys = ON; BEGIN; DROP TABLE orders".to_owned(),
            0,
        ),
    ] {
        let file = format!("INSERT INTO plans (name) VALUES ('once'); COMMIT; BEGIN; {rest}");
        let (store, all) = (open().await?, files(&[TABLES, PLANS, &file]));
        alkstore_sql::migrate_accepting(&store, &all, &all, &[3]).await?;
        assert_eq!(count(&store, "items").await?, items, "{rest}");
    }
    Ok(())
}
