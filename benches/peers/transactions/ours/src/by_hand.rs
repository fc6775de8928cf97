//! The work by hand with sqlx: a thin table without leases, wakes or dense offsets.

use std::time::SystemTime;

use sqlx::{Database, Pool, query, query_as, query_scalar, raw_sql};
use transactions_harness::{
    COUNT_ROWS, CREATE_ROWS, FILL, INSERT_ROW, Library, Result, Workload, progress,
};

use crate::{BATCH, pools};

const CREATE_OFFSET: &str = "CREATE TABLE consumer (at bigint); INSERT INTO consumer VALUES (0)";
const INSERT: &str = "INSERT INTO items (payload) VALUES ('1')";
const INSERT_MANY: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < $1)
    INSERT INTO items (payload) SELECT '1' FROM n";
const READ: &str =
    "SELECT id, payload FROM items WHERE id > (SELECT at FROM consumer) ORDER BY id LIMIT $1";
const SAVE_OFFSET: &str = "UPDATE consumer SET at = $1";
const COUNT_PENDING: &str = "SELECT count(*) FROM items WHERE id > (SELECT at FROM consumer)";

pub(crate) struct ByHand<D: Database>(Pool<D>);

/// Implements the workloads for one driver. Generic code would need a bound for each SQL type.
macro_rules! implement {
    ($driver:ty, $pool:path, $id:literal, $lock:literal) => {
        impl ByHand<$driver> {
            async fn run_job(&self) -> Result<usize> {
                let take = concat!(
                    "DELETE FROM items WHERE id = (SELECT id FROM items ORDER BY id LIMIT 1 ",
                    $lock,
                    ") RETURNING payload"
                );
                let mut tx = self.0.begin().await?;
                let jobs = query(take).fetch_all(&mut *tx).await?.len();
                if jobs > 0 {
                    query(INSERT_ROW).execute(&mut *tx).await?;
                }
                tx.commit().await?;
                Ok(jobs)
            }

            async fn consume(&self) -> Result<usize> {
                let mut tx = self.0.begin().await?;
                let read = query_as(READ).bind(i64::from(BATCH));
                let events: Vec<(i64, String)> = read.fetch_all(&mut *tx).await?;
                for _ in &events {
                    query(INSERT_ROW).execute(&mut *tx).await?;
                    // Each event is counted here, as in the library's handler.
                    progress::add(1);
                }
                if let Some((id, _)) = events.last() {
                    query(SAVE_OFFSET).bind(id).execute(&mut *tx).await?;
                }
                tx.commit().await?;
                Ok(0)
            }
        }

        impl Library for ByHand<$driver> {
            async fn open(store: &str) -> Result<Self> {
                Ok(Self($pool(store)?))
            }

            async fn create(&self) -> Result<()> {
                let items = concat!(
                    "CREATE TABLE items (id ",
                    $id,
                    " PRIMARY KEY, payload text)"
                );
                for statement in [CREATE_ROWS, CREATE_OFFSET, items] {
                    raw_sql(statement).execute(&self.0).await?;
                }
                Ok(())
            }

            async fn fill(&self, _: Workload) -> Result<()> {
                query(INSERT_MANY)
                    .bind(i64::try_from(FILL)?)
                    .execute(&self.0)
                    .await?;
                Ok(())
            }

            async fn write(&self, _: Workload) -> Result<SystemTime> {
                let mut tx = self.0.begin().await?;
                query(INSERT_ROW).execute(&mut *tx).await?;
                query(INSERT).execute(&mut *tx).await?;
                let time = SystemTime::now();
                tx.commit().await?;
                Ok(time)
            }

            async fn work(&'static self, workload: Workload, slots: usize) -> Result<()> {
                match workload {
                    Workload::QueueTx => progress::repeat(slots, || self.run_job()).await,
                    Workload::ConsumerBatch => progress::repeat(1, || self.consume()).await,
                    other => other.unsupported(),
                }
            }

            async fn count_rows(&self) -> Result<i64> {
                Ok(query_scalar(COUNT_ROWS).fetch_one(&self.0).await?)
            }

            async fn count_pending(&self, _: Workload) -> Result<i64> {
                Ok(query_scalar(COUNT_PENDING).fetch_one(&self.0).await?)
            }
        }
    };
}

implement!(sqlx::Sqlite, pools::sqlite, "integer", "");
implement!(
    sqlx::Postgres,
    pools::postgres,
    "bigserial",
    "FOR UPDATE SKIP LOCKED"
);
