//! A worker that runs beside a server.

use std::future::pending;

use tokio::sync::Notify;

use super::*;

/// The request never ends, and the job only ends once the server has heard of the stop.
// Guarantees: QD4
pub(super) async fn a_server_and_its_worker_stop_together<H: Harness>(h: &H) {
    let (store, stop, closing) = (h.open().await, StopToken::new(), StopToken::new());
    let ids = put(&jobs(&store), [1]).await;
    let worker = store.worker("w", (stop.clone(), closing.clone()));
    let worker = worker.handle(jobs(&store).slots(1), async |attempt, _| {
        attempt.state.0.cancel();
        attempt.state.1.cancelled().await;
        Ok(())
    });
    let stopped = stop.cancelled();
    let server = async {
        stopped.await;
        closing.cancel();
        pending::<Result<(), ()>>().await
    };
    let both = worker.grace(alkstore::SECOND).run_beside(server, stop);
    assert_eq!(within(h, both).await.unwrap(), Ok(()));
    assert_eq!(jobs(&store).get_job(ids[0]).await.unwrap(), None);
}

// Guarantees: QD4
pub(super) async fn a_server_that_fails_lets_the_running_job_finish<H: Harness>(h: &H) {
    let (store, stop, started) = (h.open().await, StopToken::new(), Arc::new(Notify::new()));
    let ids = put(&jobs(&store), [1]).await;
    let worker = store.worker("w", (Arc::clone(&started), stop.clone()));
    let worker = worker.handle(jobs(&store).slots(1), async |attempt, _| {
        attempt.state.0.notify_one();
        attempt.state.1.cancelled().await;
        Ok(())
    });
    let server = async {
        started.notified().await;
        Err("the socket was closed")
    };
    let served = within(h, worker.run_beside(server, stop)).await.unwrap();
    assert_eq!(served, Err("the socket was closed"));
    assert_eq!(jobs(&store).get_job(ids[0]).await.unwrap(), None);
}

// Guarantees: QD4
pub(super) async fn a_worker_that_cannot_start_stops_its_server<H: Harness>(h: &H) {
    let (store, stop) = (h.open().await, StopToken::new());
    let worker = store.worker("w", ());
    let worker = worker.handle(jobs(&store).slots(0), async |_, _| Ok(()));
    let (stopped, mut has_drained) = (stop.cancelled(), false);
    let server = async {
        stopped.await;
        has_drained = true;
        Ok::<_, ()>(())
    };
    let error = error_of(within(h, worker.run_beside(server, stop)).await);
    assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
    assert!(has_drained);
}
