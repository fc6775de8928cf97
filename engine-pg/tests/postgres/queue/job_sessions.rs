//! Calls on jobs in a session of the application, with its plans, isolation and types.

use std::time::Duration;

use alkstore::OnConflict::{Keep, Replace, RunAgain};
use alkstore::{JoinedTx, Policy, Queue, Store};
use alkstore_contract_tests::postgres_server::{PostgresServer, ServerOptions};
use alkstore_postgres::Postgres;
use rstest::rstest;
use sqlx::{Connection as _, Executor as _, PgConnection};

use crate::queue::progress::{ask, put};
use crate::support::{database, enqueue, open, queue};

/// Runs each kind of call on jobs in a transaction, and returns the number of rows that sequential scans have read.
async fn scanned(
    store: &Store<Postgres>,
    work: &Queue<Postgres>,
    session: &mut PgConnection,
) -> i64 {
    let rows = async |tx: &mut JoinedTx<'_, Postgres>| -> i64 {
        let text = "SELECT sum(seq_tup_read)::bigint FROM pg_stat_xact_user_tables";
        sqlx::query_scalar(text)
            .fetch_one(tx.connection())
            .await
            .unwrap()
    };
    put(work).await;
    enqueue(work, 0).await;
    let jobs = work.claim_batch("w", 2).await.unwrap();
    let lock = store.try_lock("lock", "me", 99).await.unwrap().unwrap();
    session.execute("BEGIN").await.unwrap();
    let mut tx = store.join_tx(session);
    let before = rows(&mut tx).await;
    tx.assert_lock(&lock).await.unwrap();
    ask(&mut tx, work, 1, RunAgain).await;
    for job in &jobs {
        assert!(tx.ack_tx(job).await.unwrap());
        tx.get_job_tx("work", job.id).await.unwrap().unwrap();
    }
    for how in [Keep, Replace, Replace] {
        ask(&mut tx, work, 2, how).await;
    }
    assert!(work.cancel_unique_tx(&mut tx, "k").await.unwrap());
    let text = "SELECT alkstore.enqueue('work', 1, unique_key => 'k', group_key => 'g')";
    let id = sqlx::query_scalar(text)
        .fetch_one(tx.connection())
        .await
        .unwrap();
    assert!(work.cancel_tx(&mut tx, id).await.unwrap());
    let after = rows(&mut tx).await;
    tx.connection().execute("COMMIT").await.unwrap();
    after - before
}

#[tokio::test]
async fn no_plan_from_when_the_tables_were_empty_scans_them() {
    // On a shared server, the migrations of other tests make idle sessions drop their plans.
    let Some(server) =
        PostgresServer::start_or_skip(&ServerOptions::new().setting("autovacuum", "off"))
    else {
        return;
    };
    let database = server.create_database();
    let store = open(&database).await;
    let mut session = PgConnection::connect(&database.url()).await.unwrap();
    let work = queue(&store, "work");
    work.set_policy(Policy::default().keep_done(Duration::from_secs(999)))
        .await
        .unwrap();
    database.sql("VACUUM ANALYZE");
    for _ in 0..8 {
        scanned(&store, &work, &mut session).await;
    }
    database.sql(
        "SELECT count(alkstore.enqueue('other', n, unique_key => n::text)) FROM generate_series(1, 3000) AS n;
        INSERT INTO alkstore.locks (name, owner, token, expires_at) SELECT n, 'other', 0, 9e15 FROM generate_series(1, 3000) AS n",
    );
    let rows = scanned(&store, &work, &mut session).await;
    assert!(rows < 100, "{rows} rows");
}

#[rstest]
#[tokio::test]
async fn serializable_enqueues_of_other_keys_and_groups_commit(
    #[values(
        "unique_key => $1",
        "group_key => $1",
        "unique_key => $1, group_key => $1, on_conflict => 'run_again'"
    )]
    options: &str,
) {
    let database = database();
    let store = open(&database).await;
    queue(&store, "work")
        .set_policy(Policy::default().group_limit(1))
        .await
        .unwrap();
    let mut sessions = Vec::new();
    for _ in 0..2 {
        let mut session = PgConnection::connect(&database.url()).await.unwrap();
        session
            .execute("BEGIN ISOLATION LEVEL SERIALIZABLE")
            .await
            .unwrap();
        sessions.push(session);
    }
    for name in 0..4 {
        let text = sqlx::AssertSqlSafe(format!("SELECT alkstore.enqueue('work', 1, {options})"));
        sqlx::query(text)
            .bind(name.to_string())
            .execute(&mut sessions[name % 2])
            .await
            .unwrap();
    }
    for session in &mut sessions {
        session.execute("COMMIT").await.unwrap();
    }
    assert_eq!(
        queue(&store, "work")
            .claim_batch("w", 9)
            .await
            .unwrap()
            .len(),
        4
    );
}

#[rstest]
#[case("ready_at => to_timestamp(9e9 - 0.5)", "run_at = 9e9")]
#[case("ready_at => now()", "run_at <= created_at")]
#[case("ready_at => 'infinity'", "run_at = 9223372036854775807")]
#[case(
    "delay => interval '5 minutes', expires => '1 hour'",
    "(run_at, expires_at) = (created_at + 300, created_at + 3600)"
)]
#[case(
    "run_at => NULL, delay_s => NULL, unique_key => 7::text",
    "run_at = created_at"
)]
#[tokio::test]
async fn sql_takes_timestamps_and_intervals(#[case] options: &str, #[case] stored: &str) {
    let database = database();
    open(&database).await;
    database.sql(&format!("SELECT alkstore.enqueue('work', 1, {options})"));
    assert_eq!(
        database.sql(&format!(
            "SELECT count(*) FROM alkstore.jobs WHERE {stored}"
        )),
        "1"
    );
}
