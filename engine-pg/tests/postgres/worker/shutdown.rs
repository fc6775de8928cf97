//! Stopping a worker while another session has locked one of its jobs.

use std::time::Duration;

use alkstore::{SECOND, StopToken};
use rstest::rstest;
use tokio::sync::mpsc;

use crate::support::{database, open, queue, soon};

/// The first lock blocks the record of the unfinished step, and the second only the release.
#[rstest]
#[case("SELECT FROM alkstore.jobs WHERE id = $1 FOR UPDATE", "19")]
#[case("SELECT FROM alkstore.jobs WHERE id = $1 FOR KEY SHARE", "20")]
#[tokio::test]
async fn a_locked_workflow_does_not_delay_the_release_of_others(
    #[case] lock: &'static str,
    #[case] recorded: &str,
) {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work").typed::<i64>();
    let ids = work.each(&[0; 20]).send().await.unwrap();
    let (began, mut has_begun) = mpsc::unbounded_channel();
    let worker = store
        .worker("w", began)
        .handle(work.slots(20), async |run, _| {
            let charge = async || {
                run.state.send(())?;
                std::future::pending().await
            };
            run.step::<(), _>("charge", charge).await
        });
    let stop = StopToken::new();
    let worker = worker.grace(Duration::ZERO).abort_after(SECOND / 4);
    let run = tokio::spawn(worker.run(stop.clone()));
    for _ in &ids {
        soon(has_begun.recv()).await;
    }

    let mut blocker = store.begin_tx().await.unwrap();
    let lock = sqlx::query(lock).bind(ids[5]);
    lock.execute(blocker.connection()).await.unwrap();
    stop.cancel();
    assert_eq!(run.await.unwrap().unwrap().released, 19);
    let records = "SELECT count(*) FROM alkstore.steps WHERE number = 0";
    assert_eq!(database.sql(records), recorded);
    blocker.rollback().await.unwrap();
}
