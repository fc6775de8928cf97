//! No statement is skipped on an engine that has no SQL.

use std::sync::Arc;

use alkstore::Engine;
use alkstore::testing::Clock;
use alkstore_contract_tests::reference::{Database, Reference};
use alkstore_sql::{Dialect, connection, query, query_scalar};
use alkstore_test::{BoxError, TestDb, TestEngine};

struct InMemory;

impl TestEngine for InMemory {
    type Engine = Reference;
    type Database = Arc<Database>;

    async fn create_database() -> Result<(Arc<Database>, String), BoxError> {
        Ok((Database::new(), String::new()))
    }

    async fn open(database: &Arc<Database>, _: &str, _: &Clock) -> alkstore::Result<Reference> {
        Ok(Reference::new(Arc::clone(database)))
    }
}

#[alkstore_test::test(engines(InMemory))]
async fn every_call_fails<E: Engine>(db: TestDb<E>) -> alkstore::Result<()> {
    let (store, select) = (db.store(), || query_scalar::<i64>("SELECT 1"));
    let mut tx = store.begin_tx().await?;
    for error in [
        query("DELETE FROM orders")
            .execute(&mut tx)
            .await
            .unwrap_err(),
        query("DELETE FROM orders")
            .execute(store)
            .await
            .unwrap_err(),
        select().fetch_all(&mut tx).await.unwrap_err(),
        select().fetch_optional(store).await.unwrap_err(),
        select().fetch_one(store).await.unwrap_err(),
        connection(&mut tx).unwrap_err(),
        Dialect::of(store).unwrap_err(),
    ] {
        assert!(matches!(error, sqlx::Error::Configuration(_)));
        assert!(error.to_string().contains("neither SQLite nor Postgres"));
    }
    Ok(())
}
