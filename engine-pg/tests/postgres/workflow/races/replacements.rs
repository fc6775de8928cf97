//! A request or signal that is still uncommitted when its job is replaced.
//!
//! It was meant for the old job, so it must not reach the new one. Neither side may wait for the other.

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

// Guarantees: WC12
#[rstest]
#[case::before_the_commit("READ COMMITTED", false)]
#[case::before_the_commit_with_snapshots("REPEATABLE READ", false)]
#[case::between_snapshot_and_write("REPEATABLE READ", true)]
#[case::serializable("SERIALIZABLE", true)]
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
        let mut open = begin_at(&sender, level).await;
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
        let mut open = Some(open);
        if let Some(open) = open.take_if(|_| commits_first) {
            open.commit().await.unwrap();
        }
        let is_retried = soon(order(&2).send_tx(&mut tx)).await.is_err();
        if is_retried {
            assert_eq!(level, "SERIALIZABLE");
            tx.rollback().await.unwrap();
            order(&2).send().await.unwrap();
        } else {
            tx.commit().await.unwrap();
        }
        if let Some(open) = open {
            open.commit().await.unwrap();
        }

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
        let log = log.lock().unwrap();
        let expected = match sent {
            Open::Request => vec![(2, true, None)],
            _ => vec![(1, false, Some(250)), (2, true, None)],
        };
        assert_eq!(*log, expected, "{sent:?}");
    }
}

#[tokio::test]
async fn open_requests_affect_neither_each_other_nor_other_keys() {
    let database = database();
    let (store, sender) = (open(&database).await, open(&database).await);
    let orders = queue(&store, "orders").typed::<i64>();
    let numbers = Vec::from_iter(0..3);
    let many = orders.each(&numbers);
    let many = many.unique_by(ToString::to_string, OnConflict::Keep);
    many.send().await.unwrap();
    let running = orders.claim_batch("w", 3).await.unwrap();
    let cart = |number| orders.job(number).unique("cart", OnConflict::Replace);
    let id = cart(&1).send().await.unwrap().id;
    orders.workflow(id).signal(PAID, &250).await.unwrap();

    let mut first = sender.begin_tx().await.unwrap();
    let mut second = sender.begin_tx().await.unwrap();
    let workflow = |job: &JobHandle<Postgres>| queue(&sender, "orders").workflow(job.id);
    for (forward, backward) in running.iter().zip(running.iter().rev()) {
        soon(workflow(forward).request_cancel_tx(&mut first))
            .await
            .unwrap();
        soon(workflow(backward).request_cancel_tx(&mut second))
            .await
            .unwrap();
    }
    soon(cart(&2).send()).await.unwrap();
    tokio::try_join!(first.commit(), second.commit()).unwrap();
    let next = orders.claim_one("w").await.unwrap().unwrap();
    assert_eq!((next.id, &*next.payload), (id, &b"2"[..]));
}

/// Neither the number of jobs nor repeats make a worker or another sender wait.
#[tokio::test]
async fn the_last_of_many_requests_misses_a_replacement_too() {
    let database = database();
    let (store, sender) = (open(&database).await, open(&database).await);
    let orders = queue(&store, "orders").typed::<i64>();
    let numbers = Vec::from_iter(0..=500);
    let many = orders.each(&numbers);
    let many = many.unique_by(ToString::to_string, OnConflict::Keep);
    many.send().await.unwrap();
    let mut running = orders.claim_batch("w", 501).await.unwrap();
    let cart = |number| orders.job(number).unique("cart", OnConflict::Replace);
    let bystander = cart(&1).delay(DAY).send().await.unwrap().id;

    let mut open = sender.begin_tx().await.unwrap();
    for job in &running {
        let workflow = queue(&sender, "orders").workflow(job.id);
        workflow.request_cancel_tx(&mut open).await.unwrap();
    }
    assert_eq!(cart(&2).delay(DAY).send().await.unwrap().id, bystander);
    let last = running.pop().unwrap();
    let key = last.unique_key.clone().unwrap();
    let repeated = queue(&sender, "orders").workflow(last.id);
    for _ in 0..8 {
        repeated.request_cancel_tx(&mut open).await.unwrap();
    }
    let count = format!(
        "SELECT count(*) FROM alkstore.signals WHERE run_id = {}",
        last.id
    );
    let mut other = sender.begin_tx().await.unwrap();
    soon(repeated.request_cancel_tx(&mut other)).await.unwrap();
    other.rollback().await.unwrap();
    assert!(soon(last.release()).await.unwrap());

    let next = orders.job(&-1).unique(&key, OnConflict::Replace);
    next.send().await.unwrap();
    open.commit().await.unwrap();
    // Each needs its own row, because a handler may consume the others before it commits.
    assert_eq!(database.sql(&count), "9");
    assert_eq!(orders.claim_one("w").await.unwrap().unwrap().payload, b"-1");
}
