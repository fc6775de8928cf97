//! The work by hand with sqlx: a thin table without leases, wakes or dense offsets.

use std::time::SystemTime;

use sqlx::{Connection as _, PgPool, query, query_as, query_scalar, raw_sql};
use transactions_harness::{
    COUNT_ROWS, CREATE_ROWS, FILL, INSERT_ROW, Library, Result, Workload, progress,
};

use crate::BATCH;
use crate::pools::{self, Shared};

const CREATE_OFFSET: &str = "CREATE TABLE consumer (at bigint); INSERT INTO consumer VALUES (0)";
const INSERT: &str = "INSERT INTO items (payload) VALUES ('1')";
const INSERT_MANY: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < $1)
    INSERT INTO items (payload) SELECT '1' FROM n";
const READ: &str =
    "SELECT id, payload FROM items WHERE id > (SELECT at FROM consumer) ORDER BY id LIMIT $1";
/// Only one task claims at a time, so this needs no row lock.
const CLAIM: &str = "UPDATE items SET claimed = true
    WHERE id = (SELECT id FROM items WHERE claimed IS NULL ORDER BY id LIMIT 1) RETURNING id, payload";
const ACK: &str = "DELETE FROM items WHERE id = $1";
const SAVE_OFFSET: &str = "UPDATE consumer SET at = $1";
const COUNT_PENDING: &str = "SELECT count(*) FROM items WHERE id > (SELECT at FROM consumer)";

pub(crate) struct ByHand<C>(C);

/// Implements the workloads for one driver. Generic code would need a bound for each SQL type.
macro_rules! implement {
    ($connections:ty, $open:expr, $id:literal, $lock:literal) => {
        impl ByHand<$connections> {
            async fn run_job(&self) -> Result<usize> {
                let take = concat!(
                    "DELETE FROM items WHERE id = (SELECT id FROM items ORDER BY id LIMIT 1 ",
                    $lock,
                    ") RETURNING payload"
                );
                let mut connection = self.0.acquire().await?;
                let mut tx = connection.begin().await?;
                let jobs = query(take).fetch_all(&mut *tx).await?.len();
                if jobs > 0 {
                    query(INSERT_ROW).execute(&mut *tx).await?;
                }
                tx.commit().await?;
                Ok(jobs)
            }

            async fn claim_and_ack(&self) -> Result<usize> {
                let mut connection = self.0.acquire().await?;
                let jobs: Vec<(i64, String)> = query_as(CLAIM).fetch_all(&mut *connection).await?;
                for (id, _) in &jobs {
                    query(ACK).bind(id).execute(&mut *connection).await?;
                }
                Ok(jobs.len())
            }

            /// Reads a batch of events, and commits the offset after each one.
            async fn consume_singly(&self) -> Result<usize> {
                let mut connection = self.0.acquire().await?;
                let read = query_as(READ).bind(i64::from(BATCH));
                let events: Vec<(i64, String)> = read.fetch_all(&mut *connection).await?;
                for (id, _) in events {
                    progress::add(1);
                    query(SAVE_OFFSET)
                        .bind(id)
                        .execute(&mut *connection)
                        .await?;
                }
                Ok(0)
            }

            async fn consume(&self) -> Result<usize> {
                let mut connection = self.0.acquire().await?;
                let mut tx = connection.begin().await?;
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

        impl Library for ByHand<$connections> {
            async fn open(store: &str) -> Result<Self> {
                Ok(Self($open(store).await?))
            }

            async fn create(&self) -> Result<()> {
                let items = concat!(
                    "CREATE TABLE items (id ",
                    $id,
                    " PRIMARY KEY, payload text, claimed boolean)"
                );
                for statement in [CREATE_ROWS, CREATE_OFFSET, items] {
                    raw_sql(statement)
                        .execute(&mut *self.0.acquire().await?)
                        .await?;
                }
                Ok(())
            }

            async fn fill(&self, _: Workload) -> Result<()> {
                query(INSERT_MANY)
                    .bind(i64::try_from(FILL)?)
                    .execute(&mut *self.0.acquire().await?)
                    .await?;
                Ok(())
            }

            async fn write(&self, workload: Workload) -> Result<SystemTime> {
                let mut connection = self.0.acquire().await?;
                if workload == Workload::Send {
                    let time = SystemTime::now();
                    query(INSERT).execute(&mut *connection).await?;
                    return Ok(time);
                }
                let mut tx = connection.begin().await?;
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
                    Workload::ConsumerEmpty => progress::repeat(1, || self.consume_singly()).await,
                    Workload::ClaimAck => progress::repeat(1, || self.claim_and_ack()).await,
                    other => other.unsupported(),
                }
            }

            async fn count_rows(&self) -> Result<i64> {
                Ok(query_scalar(COUNT_ROWS)
                    .fetch_one(&mut *self.0.acquire().await?)
                    .await?)
            }

            async fn count_pending(&self, _: Workload) -> Result<i64> {
                Ok(query_scalar(COUNT_PENDING)
                    .fetch_one(&mut *self.0.acquire().await?)
                    .await?)
            }
        }
    };
}

implement!(Shared, Shared::open, "integer", "");
implement!(
    PgPool,
    async |url| pools::postgres(url),
    "bigserial",
    "FOR UPDATE SKIP LOCKED"
);
