//! Notices of deaths without a listener, and in a renamed schema.

use std::time::Duration;

use alkstore_postgres::PostgresOptions;

use crate::support::{database, enqueue, open, open_with, queue, soon};

#[tokio::test]
async fn a_death_wakes_the_notices_of_a_store_that_does_not_listen() {
    let database = database();
    let options = PostgresOptions::new()
        .listen(false)
        .reread_interval(Duration::from_secs(3600));
    let store = open_with(&database, options).await;
    let work = queue(&store, "work");
    let mut wakes = queue(&store, "work:deaths").listen().await.unwrap();
    enqueue(&work, 1).await;
    let job = work.claim_one("w").await.unwrap().unwrap();
    assert!(job.fail(None).await.unwrap());
    assert!(soon(wakes.recv()).await.is_some());
}

/// An earlier release that opens a renamed schema renews only the functions that it knows.
#[tokio::test]
async fn a_job_dies_although_the_trigger_has_the_former_name_of_the_schema() {
    let database = database();
    let store = open(&database).await;
    enqueue(&queue(&store, "work"), 1).await;
    store.close().await;
    database.sql("ALTER SCHEMA alkstore RENAME TO other");
    let columns = "id, queue, priority, run_at, attempts, max_attempts, created_at, visibility_timeout_s, backoff_base_s, payload";
    database.sql(&format!(
        "INSERT INTO other.dead_jobs ({columns}, died_at) SELECT {columns}, 1 FROM other.jobs"
    ));
    assert_eq!(database.sql("SELECT count(*) FROM other.dead_jobs"), "1");
}
