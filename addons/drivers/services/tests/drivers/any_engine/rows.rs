//! Derived rows. The comments in `Order` give a column type that works on both databases.

use alkstore_test::TestDb;

use super::{assert_only_on_sqlite, run};
use crate::support::Result;

use alkstore::{Engine, Tx};
use alkstore_sql::{query, query_as};
use chrono::{DateTime, Utc};
use sqlx::types::Json;
use uuid::Uuid;

#[derive(Debug, PartialEq, sqlx::Type)]
#[sqlx(type_name = "TEXT", rename_all = "lowercase")]
enum Status {
    Placed,
    Shipped,
}

#[derive(Debug, PartialEq, sqlx::FromRow)]
struct Order {
    id: Uuid,                 // UUID
    placed_at: DateTime<Utc>, // TIMESTAMPTZ
    skus: Json<Vec<String>>,  // JSONB
    is_gift: bool,            // BOOLEAN
    label: Vec<u8>,           // BYTEA
    note: Option<String>,     // TEXT
    status: Status,           // TEXT
}

async fn save<E: Engine>(tx: &mut Tx<E>, order: &Order) -> sqlx::Result<()> {
    query("INSERT INTO orders VALUES ($1, $2, $3, $4, $5, $6, $7)")
        .bind(order.id)
        .bind(order.placed_at)
        .bind(&order.skus)
        .bind(order.is_gift)
        .bind(&order.label)
        .bind(&order.note)
        .bind(&order.status)
        .execute(tx)
        .await?;
    Ok(())
}

async fn load<E: Engine>(tx: &mut Tx<E>, id: Uuid) -> sqlx::Result<Order> {
    let sql = "SELECT id, placed_at, skus, is_gift, label, note, status
               FROM orders WHERE id = $1";
    query_as(sql).bind(id).fetch_one(tx).await
}

async fn create_orders<E: Engine>(db: &TestDb<E>) -> Result {
    let create = "CREATE TABLE orders (
        id UUID PRIMARY KEY, placed_at TIMESTAMPTZ NOT NULL, skus JSONB NOT NULL,
        is_gift BOOLEAN NOT NULL, label BYTEA NOT NULL, note TEXT, status TEXT NOT NULL
    )";
    run(db.store(), &[create]).await
}

#[alkstore_test::test(setup = create_orders, locale = "en-US")]
async fn every_type_round_trips<E: Engine>(db: TestDb<E>) -> Result {
    let orders = [
        Order {
            id: Uuid::from_u128(7),
            placed_at: "2027-01-04T03:04:05.123456Z".parse()?,
            skus: Json(vec!["tea".into(), "crème".into()]),
            is_gift: true,
            label: vec![0, 159, 255],
            note: None,
            status: Status::Placed,
        },
        Order {
            id: Uuid::max(),
            placed_at: DateTime::UNIX_EPOCH,
            skus: Json(Vec::new()),
            is_gift: false,
            // SQLite mustn't turn these bytes into a number.
            label: b"007".to_vec(),
            note: Some(String::new()),
            status: Status::Shipped,
        },
    ];
    let mut tx = db.store().begin_tx().await?;
    for order in &orders {
        save(&mut tx, order).await?;
        assert_eq!(&load(&mut tx, order.id).await?, order);
    }
    tx.commit().await?;
    let all = query_as::<Order>("SELECT * FROM orders ORDER BY id");
    assert_eq!(all.fetch_all(db.store()).await?, orders);
    Ok(())
}

#[alkstore_test::test(setup = create_orders, locale = "en-US")]
async fn an_enum_needs_its_type_name_on_postgres<E: Engine>(db: TestDb<E>) -> Result {
    #[derive(sqlx::Type)]
    enum Unnamed {
        Placed,
    }

    let update = query("UPDATE orders SET status = $1").bind(Unnamed::Placed);
    let result = update.execute(db.store()).await;
    assert_only_on_sqlite(db.store(), result, 0, "Unnamed not found");
    Ok(())
}
