//! A request or signal that is still uncommitted when its job is replaced.
//!
//! It was meant for the old job. On SQLite the replacement can't begin before it commits, and the
//! result must be the same here.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::*;

/// Which of the two messages to order 1 are sent in the open transaction, and which before it.
#[derive(Debug, Clone, Copy)]
enum Open {
    Request,
    RequestAfterSignal,
    SignalAfterRequest,
    Both,
}

async fn begin_at(store: &Store<Postgres>, level: &str) -> Tx<Postgres> {
    let mut tx = store.begin_tx().await.unwrap();
    let snapshot = format!("SET TRANSACTION ISOLATION LEVEL {level}; SELECT 1");
    run(tx.connection(), &snapshot).await;
    tx
}

// Guarantees: WC12
#[rstest]
#[case::waits_for_the_commit("READ COMMITTED", false)]
#[case::waits_with_an_older_snapshot("REPEATABLE READ", false)]
#[case::follows_with_an_older_snapshot("REPEATABLE READ", true)]
#[tokio::test]
async fn a_replacement_gets_nothing_that_was_sent_to_a_cancelled_job(
    #[case] level: &str,
    #[case] commits_first: bool,
    #[values(false, true)] dies: bool,
) {
    let database = database();
    let (store, sender) = (open(&database).await, open(&database).await);
    for sent in [
        Open::Request,
        Open::RequestAfterSignal,
        Open::SignalAfterRequest,
        Open::Both,
    ] {
        let name = format!("{sent:?}");
        let orders = queue(&store, &name).typed::<i64>();
        let order = |number| orders.job(number).unique("cart", OnConflict::RunAgain);
        let id = order(&1).send().await.unwrap().id;
        let mut claim = orders.claim_one("w").await.unwrap();
        if dies {
            assert!(claim.take().unwrap().fail(None).await.unwrap());
        }

        let first = queue(&sender, &name).workflow(id);
        match sent {
            Open::RequestAfterSignal => _ = first.signal(PAID, &250).await.unwrap(),
            Open::SignalAfterRequest => _ = first.request_cancel().await.unwrap(),
            Open::Request | Open::Both => {}
        }
        let mut open = sender.begin_tx().await.unwrap();
        if matches!(sent, Open::SignalAfterRequest | Open::Both) {
            first.signal_tx(&mut open, PAID, &250).await.unwrap();
        }
        if !matches!(sent, Open::SignalAfterRequest) {
            first.request_cancel_tx(&mut open).await.unwrap();
        }
        match claim {
            Some(claim) => assert!(soon(claim.release()).await.unwrap()),
            None => _ = soon(orders.requeue(id)).await.unwrap().unwrap(),
        }

        let mut tx = begin_at(&store, level).await;
        let replace = async {
            tokio::time::sleep(Duration::from_millis(if commits_first { 200 } else { 0 })).await;
            if order(&2).send_tx(&mut tx).await.is_ok() {
                return tx.commit().await.unwrap();
            }
            // The application retries after a serialization failure.
            assert_ne!(level, "READ COMMITTED");
            tx.rollback().await.unwrap();
            order(&2).send().await.unwrap();
        };
        let commit = async {
            tokio::time::sleep(Duration::from_millis(if commits_first { 0 } else { 200 })).await;
            open.commit().await.unwrap();
        };
        tokio::join!(replace, commit);

        let log = Arc::new(Mutex::new(Vec::new()));
        let worker = store.worker("w", log.clone());
        let worker = worker.handle(orders.slots(1), async |mut run, order| {
            let waited = run.sleep("wait", Duration::ZERO).await;
            let paid = run.receive(PAID, Duration::ZERO).await?;
            run.state
                .lock()
                .unwrap()
                .push((order, waited.is_ok(), paid));
            waited
        });
        worker.drain_now().await.unwrap();
        let expected = match sent {
            Open::Request => vec![(2, true, None)],
            _ => vec![(1, false, Some(250)), (2, true, None)],
        };
        assert_eq!(*log.lock().unwrap(), expected, "{sent:?}");
    }
}

/// Only a cancellation gives a replacement a reason to wait.
#[tokio::test]
async fn a_replacement_does_not_wait_for_a_signal_or_for_other_jobs_requests() {
    let database = database();
    let (store, sender) = (open(&database).await, open(&database).await);
    let orders = queue(&store, "orders").typed::<i64>();
    let send = async |key| {
        let order = orders.job(&1).unique(key, OnConflict::Replace);
        soon(order.send()).await.unwrap().id
    };
    let other = send("other").await;
    let _running = orders.claim_one("w").await.unwrap().unwrap();
    let id = send("cart").await;

    let mut open = sender.begin_tx().await.unwrap();
    let workflow = |id| queue(&sender, "orders").workflow(id);
    workflow(other).request_cancel_tx(&mut open).await.unwrap();
    workflow(id).signal_tx(&mut open, PAID, &250).await.unwrap();
    assert_eq!(send("cart").await, id);
    open.commit().await.unwrap();
}
