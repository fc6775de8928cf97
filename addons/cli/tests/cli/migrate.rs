//! `migrate` while other transactions hold locks.

use alkstore::Store;
use alkstore_postgres::PostgresOptions;
use alkstore_postgres::sqlx::{Connection as _, Executor as _, PgConnection};

use crate::support::{Target, check, json};

/// Creates a database as release 0.1.3 did, runs `sql`, and applies the migrations up to `revision`.
pub(crate) fn upgraded(sql: &str, revision: usize) -> Target {
    let database = crate::support::server().create_database();
    let migrations = PostgresOptions::new().migrations().expect("the migrations");
    let (old, new) = migrations[..revision.min(migrations.len())].split_at(22);
    database.sql(&String::from_iter(
        old.iter().map(|migration| &*migration.sql),
    ));
    database.sql(sql);
    for migration in new {
        database.sql(&migration.sql);
    }
    Target::Postgres(database)
}

/// Runs `sql` in a transaction, which stays open.
pub(crate) async fn hold(target: &Target, sql: &'static str) -> PgConnection {
    let mut connection = PgConnection::connect(&target.url())
        .await
        .expect("a connection");
    connection.execute("BEGIN").await.expect("a transaction");
    connection.execute(sql).await.expect("the locks");
    connection
}

/// The migration itself only indexes the first 200 of these 500 suspended workflows.
const SUSPENDED: &str = "
    INSERT INTO alkstore.jobs (id, run_id, has_begun, queue, released, max_attempts, visibility_timeout_s, backoff_base_s,
        payload, priority, run_at, created_at) OVERRIDING SYSTEM VALUE
    SELECT id, id, true, 'flows', 1, 3, 300, 5, '0', 0, 1e12, 10 FROM generate_series(1, 500) AS id;
    INSERT INTO alkstore.steps (run_id, number, name, kind, deadline, ended_at, suspended_by)
    SELECT id, n, 'paid', 'signal', 1e12, nullif(n, 10), CASE n WHEN 10 THEN 1 END FROM alkstore.jobs, generate_series(1, 10) AS n";

#[tokio::test]
async fn migrate_says_what_a_postgres_backfill_has_left() {
    let target = upgraded(SUSPENDED, usize::MAX);
    for (sql, left) in [
        // Another process is in the middle of a batch.
        (
            "SELECT alkstore.backfill_suspensions()",
            "those with ids 201 to 500",
        ),
        (
            "SELECT FROM alkstore.jobs WHERE id = 300 FOR UPDATE",
            "1 whose job is locked by another transaction (ids include 300)",
        ),
    ] {
        let mut holder = hold(&target, sql).await;
        for line in ["migrate --dry-run --json", "migrate --timeout 5s --json"] {
            let output = check(&target, line, 1, left);
            assert!(!output.contains("up_to_date"), "{output}");
        }
        let service = PostgresOptions::new().open(&target.url()).await;
        Store::new(service.expect("a service starts")).close().await;
        holder.execute("ROLLBACK").await.expect("the rollback");
    }
    assert_eq!(json(&target, "migrate")["up_to_date"], true);
}

#[tokio::test]
async fn migrate_waits_for_another_process_to_finish_a_postgres_backfill() {
    let target = upgraded(SUSPENDED, usize::MAX);
    // The server rolls this batch back while `migrate` is waiting for it.
    let batch =
        "SELECT alkstore.backfill_suspensions(); SET idle_in_transaction_session_timeout = '3s'";
    let _holder = hold(&target, batch).await;
    check(&target, "migrate", 0, "up to date");
    check(&target, "migrate --dry-run", 0, "up to date");
}

#[test]
fn printed_migrations_point_new_databases_to_the_current_schema() {
    let sql = Target::sqlite().run(&["migrate", "--print"]);
    let (comment, _) = sql
        .split_once("-- version 1\n")
        .expect("the first migration");
    assert!(comment.contains("--current"), "{comment}");
    assert!(
        comment
            .lines()
            .all(|line| line.is_empty() || line.starts_with("-- "))
    );
}
