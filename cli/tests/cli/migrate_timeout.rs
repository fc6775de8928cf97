//! `migrate --timeout`.

use std::time::{Duration, Instant};

use alkstore_postgres::sqlx::Executor as _;

use crate::migrate::{hold, upgraded};
use crate::support::{Target, check};

#[tokio::test]
async fn the_timeout_limits_the_wait_for_a_postgres_reader() {
    let target = upgraded("SELECT 1", 22);
    let mut reader = hold(&target, "SELECT FROM alkstore.jobs").await;
    let began = Instant::now();
    check(&target, "migrate --timeout 2s", 1, "timed out");
    // The default would take at least 26 seconds.
    assert!(began.elapsed() < Duration::from_secs(25));
    reader.execute("COMMIT").await.expect("the commit");
    check(&target, "migrate --timeout 5m", 0, "up to date");
}

#[test]
fn sqlite_accepts_a_timeout_too() {
    check(&Target::sqlite(), "migrate --timeout 5m", 0, "up to date");
}
