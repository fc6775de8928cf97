//! A transactional batch whose ack finds its jobs locked.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use sqlx::{Connection as _, Executor as _, PgConnection};
use tokio::sync::Mutex;

use crate::support::{database, open, queue};

/// The worker's own heartbeat can lock a large batch for longer than the ack waits.
#[tokio::test]
async fn a_passing_lock_does_not_rerun_a_batch_job_by_job() {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work").typed::<i64>();
    work.each(&[1; 100]).send().await.unwrap();
    let heartbeat = Arc::new(Mutex::new(
        PgConnection::connect(&database.url()).await.unwrap(),
    ));
    let calls = Arc::new(AtomicUsize::new(0));
    let worker = store.worker("w", Arc::clone(&calls));
    let worker = worker.handle_tx(work.batches(100), async move |_, batch, _| {
        let sql = match batch.state.fetch_add(1, Ordering::SeqCst) {
            0 => "BEGIN; UPDATE alkstore.jobs SET claim_expires_at = claim_expires_at + 1",
            1 => "COMMIT",
            _ => return Ok(()),
        };
        heartbeat.lock().await.execute(sql).await?;
        Ok(())
    });
    let summary = worker.drain_now().await.unwrap().summary;
    assert_eq!((summary.done, summary.retried), (100, 0));
    let calls = calls.load(Ordering::SeqCst);
    assert!((2..10).contains(&calls), "{calls} calls");
}
