//! `Orm` never skips a query on an engine that has no sqlx connection.

use alkstore::{Engine, Store};
use alkstore_driver_services::with_sea_orm::order;
use alkstore_sea_orm::Orm;
use sea_orm::{ConnectionTrait, EntityTrait};

use crate::support::Result;

// The benchmarks' empty engine compiles far faster than `alkstore-contract-tests`.
#[path = "../../../../../benches/src"]
mod benches {
    pub mod noop;
}

async fn each_query_fails<E: Engine>(store: Store<E>) -> Result {
    let mut tx = store.begin_tx().await?;
    let db = Orm::new(&mut tx);
    for result in [
        db.execute_unprepared("DELETE FROM orders").await.map(drop),
        order::Entity::delete_many().exec(&db).await.map(drop),
        order::Entity::find().one(&db).await.map(drop),
        order::Entity::find().all(&db).await.map(drop),
    ] {
        let error = result.unwrap_err().to_string();
        assert!(
            error.contains("can't run queries on this engine"),
            "{error}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn each_query_fails_on_a_static_or_boxed_store() -> Result {
    let store = Store::new(benches::noop::NoopEngine::default());
    each_query_fails(store.clone()).await?;
    each_query_fails(store.boxed()).await
}
