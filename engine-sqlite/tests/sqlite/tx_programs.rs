//! Random transaction programs on SQLite.

#[path = "../../../contract-tests/tests/tx_programs/mod.rs"]
mod programs;

use crate::support::Files;

type Db = sqlx::Sqlite;
type Engine = alkstore_sqlite::Sqlite;

const JOBS_TABLE: &str = "__alkstore_jobs";

/// A `Tx` holds the only write lock and never waits for another, so a slow query stands in for that.
struct Blocker;

impl Blocker {
    async fn block(&self) -> String {
        "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 3000)
         SELECT count(*) FROM numbers"
            .to_owned()
    }

    async fn unblock(&self) {}
}

#[tokio::test]
async fn programs_store_what_they_kept_or_nothing() {
    let files = Files::new();
    let store = files.open().await;
    let pool = files.pool().await;
    let observer = pool.acquire().await.expect("a connection").detach();
    programs::check(programs::Setup {
        store: &store,
        pool: &pool,
        observer,
        blocker: Blocker,
    })
    .await;
}
