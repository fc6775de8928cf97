//! Random folders give the same database in one deploy, in many, and with sqlx's runner.
//!
//! sqlx applies each file on a new connection here, because its sessions aren't clean. A folder is compared
//! with it up to the first file for which the API docs name a difference.

use alkstore_contract_tests::dials;
use fastrand::Rng;

use super::*;

/// A `#` stands for a number.
const BOTH: &[&str] = &[
    "INSERT INTO orders VALUES (#, #) ON CONFLICT DO NOTHING",
    "INSERT INTO items SELECT max(id) FROM orders",
    "UPDATE orders SET cents = cents + # -- COMMIT;\n",
    "DELETE FROM orders WHERE id = #",
    "CREATE TABLE IF NOT EXISTS t# (s TEXT DEFAULT '; COMMIT; --')",
    "DROP TABLE IF EXISTS t#",
    "CREATE TEMP TABLE IF NOT EXISTS items (id BIGINT)",
    "SAVEPOINT a; DELETE FROM notes; ROLLBACK TO a",
    "/* ; ROLLBACK; */ SELECT 'é'",
];
const SQLITE: &[&str] = &[
    sqlite::REBUILD,
    "PRAGMA foreign_keys = OFF",
    "PRAGMA case_sensitive_like = ON",
    "UPDATE orders SET cents = cents + 1 WHERE 'a' LIKE 'A'",
    "CREATE TRIGGER IF NOT EXISTS g# AFTER INSERT ON notes BEGIN SELECT 1; SELECT 2; END",
];
const POSTGRES: &[&str] = &[
    "CREATE SCHEMA IF NOT EXISTS s; SET search_path = s, public",
    "SET app.n = #",
    "UPDATE orders SET cents = cents + coalesce(current_setting('app.n', true)::int, 0)",
    "DO $$ BEGIN UPDATE orders SET cents = cents + 1; END $$",
    "CREATE OR REPLACE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT 1; SELECT #; END",
];
const MISTAKES: &[&str] = &[
    "COMMIT",
    "ROLLBACK",
    "DELETE FROM missing",
    "-- +goose Down\nSELECT 1",
];

fn random_file(rng: &mut Rng, own: &[&str]) -> String {
    let statement = |rng: &mut Rng| {
        let choices = match rng.u8(..40) {
            0 => MISTAKES,
            1..14 => own,
            _ => BOTH,
        };
        choices[rng.usize(..choices.len())].replace('#', &rng.u8(1..5).to_string())
    };
    let body = Vec::from_iter((0..rng.u8(1..5)).map(|_| statement(rng))).join(";\n");
    match rng.u8(..8) {
        0 => format!("BEGIN;\n{body};\nCOMMIT;\n"),
        1 => body.replace('\n', "\r\n"),
        _ => body,
    }
}

/// Describes the tables and their rows, and then drops them.
async fn take_contents(db: &TestDb) -> Result<Vec<String>> {
    let (tables, rest) = match Dialect::of(db.store())? {
        Dialect::Sqlite => (
            r"SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE '\_\_%' ESCAPE '\'
                AND name NOT LIKE 'sqlite%' ORDER BY name",
            "",
        ),
        Dialect::Postgres => (
            "SELECT schemaname || '.' || tablename FROM pg_tables WHERE schemaname IN ('public', 's') ORDER BY 1",
            " CASCADE",
        ),
    };
    let rows = "SELECT 'order ' || id || ' ' || cents FROM orders
        UNION ALL SELECT 'item ' || coalesce(id, 0) FROM items UNION ALL SELECT 'note ' || coalesce(id, 0) FROM notes
        UNION ALL SELECT 'file ' || version FROM _sqlx_migrations ORDER BY 1";
    let mut contents: Vec<String> = query_scalar(rows).fetch_all(db.store()).await?;
    for table in query_scalar::<String>(tables).fetch_all(db.store()).await? {
        query(AssertSqlSafe(format!("DROP TABLE {table}{rest}")))
            .execute(db.store())
            .await?;
        contents.push(table);
    }
    Ok(contents)
}

#[alkstore_test::test]
async fn every_way_to_apply_a_folder_gives_the_same_database(db: TestDb) -> Result<()> {
    let dialect = Dialect::of(db.store())?;
    let own = if dialect == Dialect::Sqlite {
        SQLITE
    } else {
        POSTGRES
    };
    let mut compared = 0;
    for seed in dials::seeds(1, 12, 500) {
        let mut rng = Rng::with_seed(seed);
        let texts = Vec::from_iter((0..5).map(|_| random_file(&mut rng, own)));
        let all = Vec::from_iter([TABLES].into_iter().chain(texts.iter().map(String::as_str)));
        let mut accepted = 0;
        while accepted < all.len() && apply(db.store(), &all[..=accepted]).await.is_ok() {
            accepted += 1;
        }
        let in_many = take_contents(&db).await?;
        let context = format!("ALKSTORE_SEED={seed}: {all:#?}");
        assert_eq!(
            apply(db.store(), &all).await.is_ok(),
            accepted == all.len(),
            "{context}"
        );
        apply(db.store(), &all[..accepted]).await?;
        assert_eq!(take_contents(&db).await?, in_many, "{context}");

        let differs = [
            "foreign_keys",
            "table orders",
            "BEGIN;",
            "COMMIT;\n",
            "\nCOMMIT",
        ];
        let is_same = |text: &&&str| {
            let text = text.replace("-- COMMIT;", "").replace('\r', "");
            dialect == Dialect::Postgres
                || !(differs.iter().any(|part| text.contains(part)) || text.starts_with("COMMIT"))
        };
        let same = &all[..all[..accepted].iter().take_while(is_same).count()];
        apply(db.store(), same).await?;
        let ours = take_contents(&db).await?;
        for end in 1..=same.len() {
            run_sqlx(&db, &files(&same[..end])).await?;
        }
        assert_eq!(take_contents(&db).await?, ours, "{context}");
        compared += same.len() - 1;
    }
    assert!(compared > 0 || dials::seed().is_some());
    Ok(())
}
