//! `migrate --timeout`.

use std::time::{Duration, Instant};

use alkstore_postgres::sqlx::{self, Connection as _, Executor as _, PgConnection};
use rstest::rstest;

use crate::migrate::{hold, upgraded};
use crate::support::{Target, check};

/// Adds enough pages to keep a throttled vacuum busy, and a function that slows down an index build.
const SLOW_MAINTENANCE: &str = "
    INSERT INTO alkstore.jobs (queue, max_attempts, visibility_timeout_s, backoff_base_s, payload, priority, run_at, created_at)
    SELECT 'mail', 1, 1, 1, convert_to(repeat('1', 1500), 'UTF8'), 0, 0, 0 FROM generate_series(1, 5000);
    CREATE FUNCTION slow(bigint) RETURNS bigint IMMUTABLE LANGUAGE sql AS 'SELECT $1 FROM pg_sleep(0.02)'";

#[tokio::test]
async fn the_timeout_limits_the_wait_for_a_postgres_reader() {
    let target = upgraded("SELECT 1", 22);
    let mut reader = hold(&target, "SELECT FROM alkstore.jobs").await;
    let began = Instant::now();
    let error = check(&target, "migrate --timeout 2s", 1, "timed out");
    assert!(error.contains("`alkstore migrate --timeout`"), "{error}");
    // The default would take at least 26 seconds.
    assert!(began.elapsed() < Duration::from_secs(25));
    reader.execute("COMMIT").await.expect("the commit");
    check(&target, "migrate --timeout 5m", 0, "up to date");
}

/// The short timeout ends during the first wait for a lock, and the long one allows a second try.
#[rstest]
#[case(31, "VACUUM alkstore.jobs", "2s", "was vacuuming jobs")]
#[case(31, "VACUUM alkstore.jobs", "6s", "was vacuuming jobs")]
#[case(22, "VACUUM alkstore.jobs", "4s", "was vacuuming jobs")]
#[case(
    31,
    "CREATE INDEX CONCURRENTLY ON alkstore.jobs (slow(id))",
    "2s",
    "was building an index on jobs"
)]
#[tokio::test]
async fn a_timeout_names_the_postgres_maintenance_that_blocked_it(
    #[case] revision: usize,
    #[case] maintenance: &'static str,
    #[case] timeout: &str,
    #[case] expected: &str,
) -> sqlx::Result<()> {
    let target = upgraded(SLOW_MAINTENANCE, revision);
    let mut session = PgConnection::connect(&target.url()).await?;
    let mut observer = PgConnection::connect(&target.url()).await?;
    let pid = sqlx::query_scalar("SELECT pg_backend_pid()");
    let pid: i32 = pid.fetch_one(&mut session).await?;
    let throttle = "SET vacuum_cost_delay = 100; SET vacuum_cost_limit = 1";
    session.execute(throttle).await?;
    let running = tokio::spawn(async move { session.execute(maintenance).await });
    let has_begun = "SELECT FROM pg_stat_progress_vacuum WHERE pid = $1
        UNION ALL SELECT FROM pg_stat_progress_create_index WHERE pid = $1";
    let has_begun = || sqlx::query(has_begun).bind(pid);
    while has_begun().fetch_optional(&mut observer).await?.is_none() {
        assert!(!running.is_finished());
    }

    let line = format!("migrate --timeout {timeout}");
    let error = check(&target, &line, 1, "timed out");
    let cancel = sqlx::query("SELECT pg_cancel_backend($1)").bind(pid);
    cancel.execute(&mut observer).await?;
    assert!(error.contains(&format!("pid {pid} {expected}")), "{error}");
    check(&target, "migrate", 0, "up to date");
    Ok(())
}

#[test]
fn sqlite_accepts_a_timeout_too() {
    check(&Target::sqlite(), "migrate --timeout 5m", 0, "up to date");
}
