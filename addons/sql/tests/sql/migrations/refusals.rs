//! Files that can't run exactly once, as written.

use super::*;

/// Asserts that the file is refused at this line, before any other has run.
async fn assert_nothing_runs(db: &TestDb, file: &str, line: usize, reason: &str) {
    let place = format!("2_file.sql, line {line}:");
    assert_refused(db.store(), &[TABLES, file], &[&place, reason]).await;
    count(db.store(), "items").await.unwrap_err();
}

#[alkstore_test::test]
async fn another_tools_down_part_is_refused(db: TestDb) -> Result<()> {
    for marker in [
        "-- +goose Down",
        "-- +migrate Down notransaction",
        "-- migrate:down",
        "---- create above / drop below ----",
        "-- //@UNDO",
        "-- Down Migration",
        "-- 2. Down",
        "-- = Down =",
        "-- ===== 002 DOWN =====",
        "-- Rollback\n-- ========\n",
        "/* !Downs */",
    ] {
        let file = format!("CREATE TABLE t (n INT);\r\n{marker}\r\nDROP TABLE t;");
        assert_nothing_runs(&db, &file, 2, ".down.sql").await;
    }
    let harmless = "-- Rollback:\n--   DROP TABLE t;\n-- +goose Up\nCREATE TABLE t (s TEXT DEFAULT '-- +goose Down' -- down\n); -- 0 = down
        -- Down below, nothing is dropped.\nINSERT INTO t DEFAULT VALUES;\n-- Rollback:\n--   DELETE FROM t;\nUPDATE t SET s = s;\n-- +goose Down\n-- DROP TABLE t;";
    apply(db.store(), &[harmless]).await?;
    assert_eq!(count(db.store(), "t").await?, 1);
    Ok(())
}

#[alkstore_test::test]
async fn a_file_with_several_transactions_or_a_rollback_is_refused(db: TestDb) -> Result<()> {
    let commits =
        "BEGIN;\nUPDATE orders SET cents = cents * 100;\nCOMMIT;\nCREATE INDEX i ON missing (n)";
    assert_nothing_runs(&db, commits, 3, "-- no-transaction").await;
    assert_nothing_runs(
        &db,
        "BEGIN; CREATE TABLE t (n INT);\nROLLBACK;",
        2,
        "ROLLBACK",
    )
    .await;
    let stays_open = "-- no-transaction\nBEGIN; CREATE TABLE t (n INT)";
    assert_nothing_runs(&db, stays_open, 2, "COMMIT").await;
    assert_nothing_runs(&db, "--no-transaction\nVACUUM", 2, "first line").await;
    Ok(())
}

#[alkstore_test::test]
async fn one_transaction_around_a_whole_file_is_harmless(db: TestDb) -> Result<()> {
    let mut all = vec![
        TABLES,
        "BEGIN; INSERT INTO items VALUES (1); COMMIT;\n-- done",
        "begin transaction; SAVEPOINT a; DELETE FROM items; ROLLBACK TO a; INSERT INTO items VALUES (1); end",
        "COMMIT; BEGIN; INSERT INTO items VALUES (1); COMMIT; BEGIN;",
        "-- nothing",
    ];
    apply(db.store(), &all).await?;
    all.push("BEGIN; DELETE FROM items;\nDELETE FROM missing; COMMIT");
    assert_refused(db.store(), &all, &["6_file.sql, line 2:"]).await;
    assert_eq!(count(db.store(), "items").await?, 6);
    Ok(())
}

#[alkstore_test::test(engines(postgres))]
async fn what_only_psql_can_run_is_refused(db: TestDb) -> Result<()> {
    let copy = "SELECT 1;\nCOPY items (id) FROM stdin;\n1\nit's\n\\.\n";
    assert_nothing_runs(&db, copy, 2, "INSERT").await;
    assert_nothing_runs(&db, "\\restrict abc\nSELECT 1", 1, "psql").await;
    let index = "SELECT 1;\nCREATE INDEX CONCURRENTLY i ON items (id)";
    assert_nothing_runs(&db, index, 2, "-- no-transaction").await;
    assert_nothing_runs(&db, &format!("-- no-transaction\n{index}"), 3, "alone").await;
    Ok(())
}

#[alkstore_test::test]
async fn characters_that_change_the_meaning_are_refused(db: TestDb) -> Result<()> {
    assert_nothing_runs(&db, "CREATE TABLE t (\n\u{a0}\u{a0}n INT)", 2, "U+00A0").await;
    assert_nothing_runs(&db, "CREATE TABLE t (\n“n” INT)", 2, "U+201C").await;
    assert_nothing_runs(
        &db,
        "SELECT 1;\n/* later\nCREATE TABLE t (n INT)",
        2,
        "never ends",
    )
    .await;
    let returns = "-- a table\rCREATE TABLE t (n INT);\r";
    if Dialect::of(db.store())? == Dialect::Sqlite {
        assert_nothing_runs(&db, returns, 1, "line ends").await;
    } else {
        apply(db.store(), &[returns]).await?;
        assert_eq!(count(db.store(), "t").await?, 0);
        query("DROP TABLE _sqlx_migrations")
            .execute(db.store())
            .await?;
    }
    let quoted = "-- “a”\u{a0}b\nCREATE TABLE größe (\"a\u{a0}b\" TEXT DEFAULT '’\u{a0}')";
    Ok(apply(db.store(), &[quoted]).await?)
}

#[alkstore_test::test]
async fn an_error_names_the_files_line_and_keeps_its_kind(db: TestDb) -> Result<()> {
    let start = "-- é\nBEGIN;\nSELECT 'a;\nb';\n\n";
    for (mistake, line) in [
        ("CREATE TABEL t", 6),
        ("INSERT INTO orders\nVALUES (1, 1)", 6),
    ] {
        let file = format!("{start}{mistake};\nSELECT 2; COMMIT");
        let error = apply(db.store(), &[TABLES, &file]).await.unwrap_err();
        let MigrateError::ExecuteMigration(sqlx::Error::Database(cause), 2) = &error else {
            panic!("{error:?}");
        };
        assert_eq!(cause.is_unique_violation(), mistake.starts_with("INSERT"));
        let text = format!("{:#}", anyhow::Error::from(error));
        assert!(
            text.contains(&format!("2_file.sql, line {line}:")),
            "{text}"
        );
        assert!(!text.contains("at line"), "{text}");
    }
    Ok(())
}

#[alkstore_test::test]
async fn an_accepted_or_applied_file_is_not_judged(db: TestDb) -> Result<()> {
    let released = "INSERT INTO items VALUES (1); COMMIT; INSERT INTO items VALUES (2)";
    let all = [TABLES, released];
    assert_refused(db.store(), &all, &["migrate_accepting", "&[2]"]).await;
    alkstore_sql::migrate_accepting(db.store(), &files(&all), &files(&all), &[2]).await?;
    apply(db.store(), &[TABLES, released, ADD_ITEM]).await?;
    assert_eq!(count(db.store(), "items").await?, 6);
    Ok(())
}

#[alkstore_test::test]
async fn a_huge_file_is_refused(db: TestDb) -> Result<()> {
    // Replace only the text, because its checksum would take a minute without optimizations.
    let mut folder = files(&[TABLES, ""]);
    folder.migrations.to_mut()[1].sql = AssertSqlSafe(" ".repeat((256 << 20) + 1)).into_sql_str();
    let error = migrate(db.store(), &folder, &folder).await.unwrap_err();
    let error = format!("{:#}", anyhow::Error::from(error));
    assert!(error.contains("larger than 256 MiB"), "{error}");
    count(db.store(), "items").await.unwrap_err();
    Ok(())
}
