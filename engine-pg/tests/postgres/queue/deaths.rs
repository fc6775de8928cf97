//! Notices of deaths without a listener.

use std::time::Duration;

use alkstore_postgres::PostgresOptions;

use crate::support::{database, enqueue, open_with, queue, soon};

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
