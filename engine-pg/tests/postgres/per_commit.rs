//! Deadlocks that only arise because jobs share a transaction.

use alkstore::StopToken;
use sqlx::PgConnection;

use crate::support::{database, open, queue, soon};

async fn lock(connection: &mut PgConnection, key: i64) -> sqlx::Result<()> {
    // Keep the server from resolving the deadlock.
    let sql = "SELECT set_config('deadlock_timeout', '1h', true), pg_advisory_xact_lock($1)";
    sqlx::query(sql).bind(key).execute(connection).await?;
    Ok(())
}

#[tokio::test]
async fn a_shared_transaction_backs_off_from_a_deadlock() {
    let database = database();
    let store = open(&database).await;
    let work = queue(&store, "work").typed::<i64>();
    work.each(&[1, 2]).send().await.unwrap();
    let mut request = store.begin_tx().await.unwrap();
    lock(request.connection(), 2).await.unwrap();

    let second_started = StopToken::new();
    let worker = store.worker("w", second_started.clone());
    let worker = worker.handle_tx(work.slots(1).per_commit(2), async |tx, attempt, key| {
        if key == 2 {
            attempt.state.cancel();
        }
        Ok(lock(tx.connection(), key).await?)
    });
    let finish_request = async {
        second_started.cancelled().await;
        lock(request.connection(), 1).await.unwrap();
        request.commit().await.unwrap();
    };
    let (drained, ()) = tokio::join!(worker.drain_now(), soon(finish_request));
    let drained = drained.unwrap();
    assert_eq!((drained.done, drained.retried), (2, 0));
}
