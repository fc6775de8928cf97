//! Random transaction programs on Postgres.

#[path = "../../../../contract-tests/tests/tx_programs/mod.rs"]
mod programs;

use sqlx::{AssertSqlSafe, Executor as _, PgConnection};
use tokio::sync::Mutex;

use crate::tx::setups::{Setup, in_each_setup};

type Db = sqlx::Postgres;
type Engine = alkstore_postgres::Postgres;

const JOBS_TABLE: &str = "alkstore.jobs";

/// Another session, which holds a lock on request.
struct Blocker(Mutex<PgConnection>);

impl Blocker {
    /// Takes a lock, and returns a statement that waits for it.
    async fn block(&self) -> String {
        // The transaction keeps each lock that it gets, so we need a new one every time.
        let lock = fastrand::i64(0..);
        let take = AssertSqlSafe(format!("SELECT pg_advisory_lock({lock})"));
        self.0.lock().await.execute(take).await.unwrap();
        format!("SELECT pg_advisory_xact_lock({lock})")
    }

    async fn unblock(&self) {
        let release = "SELECT pg_advisory_unlock_all()";
        self.0.lock().await.execute(release).await.unwrap();
    }
}

in_each_setup!(programs_store_what_they_kept_or_nothing);
async fn programs_store_what_they_kept_or_nothing(setup: &Setup) {
    programs::check(programs::Setup {
        store: &setup.store,
        pool: &setup.pool,
        observer: setup.connect().await,
        blocker: Blocker(Mutex::new(setup.connect().await)),
    })
    .await;
}
