//! With `session_replication_role = replica`, triggers fire for our writes but not for copied rows.

use alkstore::{OnConflict, Store};
use alkstore_contract_tests::postgres_server::{Database, PostgresServer, ServerOptions};
use alkstore_postgres::{Postgres, PostgresOptions};

use crate::stream::staged_sessions::{begin, run};
use crate::support::{database, enqueue, eventually, open, queue};

const REPLICA: &str = "SET session_replication_role = replica";
const ENABLE_NOTICES: &str =
    "INSERT INTO alkstore.death_notices VALUES (300, 3, 5, NULL, NULL, 'work')";
const NOTICES: &str = "SELECT count(*) FROM alkstore.jobs WHERE queue = 'work:deaths'";
const SIGNALS: &str = "SELECT count(*) FROM alkstore.signals";

/// Fails a grouped job that has a signal, and returns its id.
async fn fail_a_workflow(database: &Database<'_>, store: &Store<Postgres>) -> i64 {
    database.sql(ENABLE_NOTICES);
    let work = queue(store, "work").typed::<i64>();
    let id = work.job(&1).group("g").send().await.unwrap();
    work.workflow(id).signal_untyped("paid", &()).await.unwrap();
    let job = work.claim_one("w").await.unwrap().unwrap();
    assert!(job.fail(None).await.unwrap());
    id
}

#[tokio::test]
async fn triggers_fire_in_the_stores_sessions() {
    let database = database();
    database.sql(&format!("ALTER DATABASE {} {REPLICA}", database.name()));
    let store = open(&database).await;
    let id = fail_a_workflow(&database, &store).await;
    assert_eq!(database.sql(NOTICES), "1");
    let work = queue(&store, "work");
    work.requeue(id).await.unwrap().unwrap();
    let job = work.claim_one("w").await.unwrap().unwrap();
    assert!(job.ack().await.unwrap());
    assert_eq!(database.sql(SIGNALS), "0");

    // This would also list a foreign key's triggers. Such sessions write no notes.
    let skipped = "SELECT tgname FROM pg_trigger WHERE tgenabled <> 'A'";
    assert_eq!(database.sql(skipped), "note_commits");
}

#[tokio::test]
async fn triggers_fire_in_the_applications_sessions() {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work");
    let job = enqueue(&work, 1).await;
    let mut session = begin(&database.url(), "").await;
    run(&mut session, REPLICA).await;
    let workflow = work.clone().typed::<i64>().workflow(job);
    let _ = workflow
        .signal_untyped_tx(&mut store.join_tx(&mut session), "paid", &())
        .await
        .unwrap();
    run(&mut session, "COMMIT AND CHAIN").await;
    assert_eq!(database.sql(SIGNALS), "1");
    // Only a deferred trigger deletes the signals of a workflow that is gone.
    database.sql("UPDATE alkstore.jobs SET run_id = id");
    assert!(
        work.cancel_tx(&mut store.join_tx(&mut session), job)
            .await
            .unwrap()
    );
    run(&mut session, "COMMIT AND CHAIN").await;
    assert_eq!(database.sql(SIGNALS), "0");

    database.sql(ENABLE_NOTICES);
    work.typed()
        .job(&1)
        .unique("k", OnConflict::Keep)
        .send()
        .await
        .unwrap();
    let late_jobs = "SELECT pg_sequence_last_value('alkstore.late_jobs_seq')";
    let before = database.sql(late_jobs);
    let replace = "SELECT alkstore.enqueue('work', 2, unique_key => 'k', on_conflict => 'replace', expires_s => -9)";
    run(&mut session, replace).await;
    assert_ne!(database.sql(late_jobs), before);
    run(&mut session, &format!("{replace}; COMMIT")).await;
    assert_eq!(database.sql(NOTICES), "1");
}

#[tokio::test]
async fn a_tool_that_copies_rows_fires_no_triggers() {
    let database = database();
    fail_a_workflow(&database, &open(&database).await).await;
    database.sql("CREATE TABLE copied AS TABLE alkstore.dead_jobs");
    database.sql(&format!(r#"{REPLICA}; DELETE FROM "alkstore".dead_jobs"#));
    database.sql(&format!(
        r#"{REPLICA}; INSERT INTO "alkstore".dead_jobs TABLE copied"#
    ));
    assert_eq!(database.sql(NOTICES), "1");
    assert_eq!(database.sql(SIGNALS), "1");
}

#[tokio::test]
async fn a_subscriber_fires_no_triggers() {
    let options = ServerOptions::new()
        .setting("wal_level", "logical")
        .setting("wal_retrieve_retry_interval", "20");
    let Some(server) = PostgresServer::start_or_skip(&options) else {
        return;
    };
    let source = server.create_database();
    let copy = server.create_database();
    let store = open(&source).await;
    // From Postgres 16, queuing a deferred trigger on an unprivileged owner's table is an error.
    copy.sql(&format!(
        "CREATE ROLE app; CREATE SCHEMA alkstore AUTHORIZATION app; SET ROLE app; {}",
        PostgresOptions::new().install_sql().unwrap()
    ));
    source.sql("CREATE PUBLICATION moving FOR ALL TABLES");
    source.sql("SELECT pg_create_logical_replication_slot('moving', 'pgoutput')");
    copy.sql(&format!(
        "CREATE SUBSCRIPTION moving CONNECTION '{}' PUBLICATION moving WITH (create_slot = false, copy_data = false)",
        source.url()
    ));
    let id = fail_a_workflow(&source, &store).await;
    queue(&store, "work").requeue(id).await.unwrap().unwrap();
    let rows =
        "SELECT jobs::text FROM alkstore.jobs UNION ALL SELECT signals::text FROM alkstore.signals
        UNION ALL SELECT group_checks::text FROM alkstore.group_checks ORDER BY 1";
    let expected = source.sql(rows);
    eventually(async || copy.sql(rows) == expected).await;
    copy.sql("DROP SUBSCRIPTION moving");
}
