//! The shop's own SQL queries, for SQLite and Postgres.

use alkstore::{Engine, Store};
use alkstore_postgres::{Postgres, PostgresOptions};
use alkstore_sqlite::{Sqlite, SqliteOptions};
use serde::{Deserialize, Serialize};
use sqlx::migrate::{Migration, MigrationType, Migrator};
use sqlx::{PgPool, SqlSafeStr, SqlitePool};

use super::{BoxError, Order};

/// Totals of a customer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Customer {
    /// Number of orders.
    pub orders: i64,
    /// Sum of the prices in cents.
    pub cents: i64,
}

/// The shop's queries. This is a trait only so that the example runs on both engines. With a single
/// database, use plain functions.
pub trait Shop: Engine {
    /// Connection pool of the application.
    type Pool: Send + Sync;
    /// Options of the engine.
    type Options: Send;

    /// Migrates the shop's tables and opens a store that shares the pool.
    fn open(
        pool: &Self::Pool,
        options: Self::Options,
    ) -> impl Future<Output = Result<Store<Self>, BoxError>> + Send;

    /// Inserts an order and returns its id.
    fn insert_order(
        connection: &mut Self::Conn,
        order: &Order,
    ) -> impl Future<Output = sqlx::Result<i64>> + Send;

    /// Increments an order's parcel count.
    fn add_parcel(
        connection: &mut Self::Conn,
        order: i64,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Adds an order to the totals of its customer.
    fn add_to_totals(
        connection: &mut Self::Conn,
        order: &Order,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Returns a customer's totals. Reading from the pool instead of a store transaction avoids
    /// waiting for SQLite's write lock.
    fn customer(
        pool: &Self::Pool,
        name: &str,
    ) -> impl Future<Output = sqlx::Result<Option<Customer>>> + Send;

    /// Returns a page of the customer's orders with ids greater than `after`.
    fn orders(
        pool: &Self::Pool,
        customer: &str,
        after: i64,
    ) -> impl Future<Output = sqlx::Result<Vec<Order>>> + Send;

    /// Marks all open orders as closed and returns how many there were. Does nothing unless the
    /// fencing token is newer than any used before.
    fn close_day(
        connection: &mut Self::Conn,
        token: i64,
    ) -> impl Future<Output = sqlx::Result<u64>> + Send;
}

/// Implements [`Shop`]: the SQL is the same on both engines, but each driver has types of its own.
macro_rules! shop {
    ($engine:ty, $pool:ty, $options:ty, $schema:literal) => {
        impl Shop for $engine {
            type Pool = $pool;
            type Options = $options;

            async fn open(
                pool: &Self::Pool,
                options: Self::Options,
            ) -> Result<Store<Self>, BoxError> {
                let name = "orders".into();
                let kind = MigrationType::Simple;
                let sql = include_str!($schema).into_sql_str();
                let migrations = vec![Migration::new(1, name, kind, sql, false)];
                Migrator::with_migrations(migrations).run(pool).await?;
                Ok(Store::new(options.over_pool(pool.clone()).await?))
            }

            async fn insert_order(connection: &mut Self::Conn, order: &Order) -> sqlx::Result<i64> {
                let sql = "INSERT INTO orders (customer, item, cents) VALUES ($1, $2, $3) RETURNING id";
                let insert = sqlx::query_scalar(sql).bind(&order.customer).bind(&order.item);
                insert.bind(order.cents).fetch_one(connection).await
            }

            async fn add_parcel(connection: &mut Self::Conn, order: i64) -> sqlx::Result<()> {
                let sql = "UPDATE orders SET parcels = parcels + 1 WHERE id = $1";
                sqlx::query(sql).bind(order).execute(connection).await.map(drop)
            }

            async fn add_to_totals(connection: &mut Self::Conn, order: &Order) -> sqlx::Result<()> {
                let sql = "INSERT INTO customers VALUES ($1, 1, $2) ON CONFLICT (name) DO UPDATE
                           SET orders = customers.orders + 1, cents = customers.cents + excluded.cents";
                let add = sqlx::query(sql).bind(&order.customer).bind(order.cents);
                add.execute(connection).await.map(drop)
            }

            async fn customer(pool: &Self::Pool, name: &str) -> sqlx::Result<Option<Customer>> {
                let sql = "SELECT orders, cents FROM customers WHERE name = $1";
                let totals = sqlx::query_as(sql).bind(name).fetch_optional(pool).await?;
                Ok(totals.map(|(orders, cents)| Customer { orders, cents }))
            }

            async fn orders(pool: &Self::Pool, customer: &str, after: i64) -> sqlx::Result<Vec<Order>> {
                let sql = "SELECT id, customer, item, cents FROM orders
                           WHERE customer = $1 AND id > $2 ORDER BY id LIMIT 100";
                let rows = sqlx::query_as(sql).bind(customer).bind(after).fetch_all(pool).await?;
                let order = |(id, customer, item, cents)| Order { id, customer, item, cents };
                Ok(rows.into_iter().map(order).collect())
            }

            async fn close_day(connection: &mut Self::Conn, token: i64) -> sqlx::Result<u64> {
                let sql = "UPDATE orders SET closed_by = $1 WHERE closed_by IS NULL
                           AND $1 > (SELECT coalesce(max(closed_by), 0) FROM orders)";
                let closed = sqlx::query(sql).bind(token).execute(connection).await?;
                Ok(closed.rows_affected())
            }
        }
    };
}

shop!(Sqlite, SqlitePool, SqliteOptions, "sqlite.sql");
shop!(Postgres, PgPool, PostgresOptions, "postgres.sql");
