//! Searching and sorting text.

use alkstore::{Engine, Store};
use alkstore_sql::{query, query_scalar};
use alkstore_test::TestDb;

use super::{pick, run};
use crate::support::Result;

async fn create_people<E: Engine>(db: &TestDb<E>) -> Result {
    let store = db.store();
    let sqlite = "CREATE TABLE people (name TEXT, lower_name TEXT)";
    let postgres = r#"CREATE TABLE people (name TEXT, lower_name TEXT COLLATE "C")"#;
    run(store, &[pick(store, sqlite, postgres)]).await?;
    for name in ["adam", "Émile", "Zoe"] {
        let insert = query("INSERT INTO people VALUES ($1, $2)").bind(name);
        insert.bind(name.to_lowercase()).execute(store).await?;
    }
    Ok(())
}

async fn search<E: Engine>(
    store: &Store<E>,
    sql: &'static str,
    pattern: &str,
) -> sqlx::Result<bool> {
    let name = query_scalar::<String>(sql)
        .bind(pattern)
        .fetch_optional(store);
    Ok(name.await?.is_some())
}

#[alkstore_test::test(setup = create_people, locale = "en-US")]
async fn lower_only_converts_ascii_on_sqlite<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let lower = "SELECT name FROM people WHERE lower(name) LIKE lower($1)";
    assert!(search(store, lower, "zO%").await?);
    assert_eq!(
        search(store, lower, "émi%").await?,
        pick(store, false, true)
    );
    let locale_c = r#"SELECT name FROM people WHERE lower(name COLLATE "C") LIKE $1"#;
    assert!(!search(store, pick(store, lower, locale_c), "émi%").await?);

    let column = "SELECT name FROM people WHERE lower_name LIKE $1";
    for pattern in ["zO%", "émi%", "ÉMI%"] {
        assert!(search(store, column, &pattern.to_lowercase()).await?);
    }
    Ok(())
}

#[alkstore_test::test(setup = create_people, locale = "en-US")]
async fn sqlite_sorts_text_by_its_bytes<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let sorted = query_scalar::<String>("SELECT name FROM people ORDER BY name");
    let expected = pick(store, ["Zoe", "adam", "Émile"], ["adam", "Émile", "Zoe"]);
    assert_eq!(sorted.fetch_all(store).await?, expected);

    let sorted = query_scalar::<String>("SELECT name FROM people ORDER BY lower_name");
    assert_eq!(sorted.fetch_all(store).await?, ["adam", "Zoe", "Émile"]);
    Ok(())
}

#[alkstore_test::test(locale = "en-US")]
async fn like_has_no_default_escape_on_sqlite<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    let like = query_scalar::<bool>("SELECT 'a_b' LIKE $1").bind(r"a\_b");
    assert_eq!(like.fetch_one(store).await?, pick(store, false, true));

    for (text, is_match) in [("a_b", true), ("axb", false)] {
        let like = query_scalar::<bool>(r"SELECT $1 LIKE $2 ESCAPE '\'").bind(text);
        assert_eq!(like.bind(r"a\_b").fetch_one(store).await?, is_match);
    }
    Ok(())
}
