//! An empty database with a store, for each engine.

use std::any::Any;

use alkstore::worker::Failure;
use alkstore::{Engine, Store};
use alkstore_driver_services::with_sea_orm::order;
use alkstore_postgres::Postgres;
use alkstore_sea_orm::Orm;
use alkstore_sqlite::Sqlite;
use sea_orm::{EntityTrait, QueryOrder};

use alkstore_test_postgres::PostgresServer;

pub type Result<T = (), E = Failure> = std::result::Result<T, E>;

pub struct Fixture<E: Engine> {
    pub store: Store<E>,
    /// The Postgres URL or SQLite path.
    pub target: String,
    _database: Box<dyn Any>,
}

pub async fn postgres() -> Result<Fixture<Postgres>> {
    let database = PostgresServer::shared().create_database();
    let target = database.url();
    Ok(Fixture {
        store: Store::open(&target).await?,
        target,
        _database: Box::new(database),
    })
}

pub async fn sqlite() -> Result<Fixture<Sqlite>> {
    let folder = tempfile::tempdir()?;
    let target = folder.path().join("app.db").display().to_string();
    Ok(Fixture {
        store: Store::open(&target).await?,
        target,
        _database: Box::new(folder),
    })
}

/// Returns the committed orders.
pub async fn orders<E: Engine>(store: &Store<E>) -> Result<Vec<order::Model>> {
    let mut tx = store.begin_tx().await?;
    let by_id = order::Entity::find().order_by_asc(order::Column::Id);
    let orders = by_id.all(&Orm::new(&mut tx)).await?;
    tx.commit().await?;
    Ok(orders)
}
