//! Frozen: a service with its own SQL for both databases, and its tests, written for 0.1.8.

use alkstore::testing::Clock;
use alkstore::{Engine, HOUR, QueueOpts, Store};
use alkstore_sql::{Connection, Dialect, connection, query, query_as, query_scalar, sqlx};
use alkstore_sqlite::{Sqlite, SqliteOptions};
use alkstore_test::{BoxError, TestDb, TestEngine};

type Result<T = ()> = std::result::Result<T, BoxError>;

/// Implements only the required items, so a new one fails to compile.
struct InMemory;

impl TestEngine for InMemory {
    type Engine = Sqlite;
    type Database = ();

    async fn create_database() -> Result<((), String)> {
        Ok(((), ":memory:".to_owned()))
    }

    async fn open((): &(), url: &str, clock: &Clock) -> alkstore::Result<Sqlite> {
        SqliteOptions::new().clock(clock).open(url).await
    }
}

async fn create_orders<E: Engine>(db: &TestDb<E>) -> Result {
    // Both matches in this file are exhaustive, so a new variant fails to compile.
    let create = match Dialect::of(db.store())? {
        Dialect::Sqlite => "CREATE TABLE orders (id INTEGER PRIMARY KEY, note TEXT) STRICT",
        Dialect::Postgres => "CREATE TABLE orders (id bigint PRIMARY KEY, note text)",
    };
    query(create).execute(db.store()).await?;
    Ok(())
}

async fn order<E: Engine>(store: &Store<E>, id: i64, note: Option<&str>) -> Result {
    let packing = store.queue("packing", QueueOpts::default())?.typed();
    let mut tx = store.begin_tx().await?;
    packing.job(&id).delay(HOUR).send_tx(&mut tx).await?;
    let insert = query("INSERT INTO orders (id, note) VALUES ($1, $2)");
    assert_eq!(insert.bind(id).bind(note).execute(&mut tx).await?, 1);
    Ok(tx.commit().await?)
}

#[alkstore_test::test(setup = create_orders, engines(sqlite, postgres, InMemory))]
async fn an_order_and_its_job_commit_together<E: Engine>(db: TestDb<E>) -> Result {
    let store = db.store();
    order(store, 1, Some("gift")).await?;
    order(store, 2, None).await?;
    let duplicate = order(store, 1, None).await.expect_err("the id is taken");
    let duplicate = duplicate.downcast::<sqlx::Error>()?;
    let duplicate = duplicate.as_database_error().expect("a database error");
    assert!(duplicate.is_unique_violation());

    let orders = query_as::<(i64, Option<String>)>("SELECT id, note FROM orders ORDER BY id");
    let expected = [(1, Some("gift".to_owned())), (2, None)];
    assert_eq!(orders.fetch_all(store).await?, expected);
    let missing = query_scalar::<i64>("SELECT id FROM orders WHERE id = $1").bind(3_i64);
    assert_eq!(missing.fetch_optional(store).await?, None);

    let packing = store.queue("packing", QueueOpts::default())?.typed::<i64>();
    let worker = store.worker("shop", ());
    let worker = worker.handle(packing.slots(1), async |_, _| Ok(()));
    assert_eq!(worker.drain_now().await?.done, 0);
    db.clock().advance(HOUR);
    assert_eq!(worker.drain_now().await?.done, 2);
    Ok(())
}

#[alkstore_test::test(setup = create_orders)]
async fn another_instance_sees_a_write_through_the_driver(db: TestDb) -> Result {
    const INSERT: &str = "INSERT INTO orders (id) VALUES (7)";
    let mut tx = db.store().begin_tx().await?;
    let scheme = match connection(&mut tx)? {
        Connection::Sqlite(driver) => {
            sqlx::query(INSERT).execute(driver).await?;
            "sqlite"
        }
        Connection::Postgres(driver) => {
            sqlx::query(INSERT).execute(driver).await?;
            "postgres"
        }
    };
    tx.commit().await?;
    assert!(db.url().starts_with(scheme));

    let other = db.open().await?;
    let id = query_scalar::<i64>("SELECT id FROM orders");
    assert_eq!(id.fetch_one(&other).await?, 7);
    Ok(())
}
