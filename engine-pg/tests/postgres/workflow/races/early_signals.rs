//! A signal that overlaps the cancellation of a job that hasn't started.
//!
//! Either the signal is refused, or the job gets to clean up and sees it.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::*;
use crate::support::isolated_server;

const LEVELS: [&str; 3] = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];

/// Runs the ready jobs, and returns the payment that each one's clean-up found.
async fn clean_ups(store: &Store<Postgres>, name: &str) -> Vec<Option<u64>> {
    let found = Arc::new(Mutex::new(Vec::new()));
    let orders = queue(store, name).typed::<i64>();
    let worker = store.worker("w", found.clone());
    let worker = worker.handle(orders.slots(1), async |mut run, _| {
        let waited = run.sleep("wait", DAY).await;
        if waited.as_ref().is_err_and(|error| error.is_cancelled()) {
            let paid = run.receive(PAID, Duration::ZERO).await?;
            run.state.lock().unwrap().push(paid);
        }
        waited
    });
    worker.drain_now().await.unwrap();
    found.lock().unwrap().clone()
}

async fn send(store: &Store<Postgres>, name: &str) -> Workflow<Postgres> {
    let id = queue(store, name)
        .typed::<i64>()
        .job(&1)
        .send()
        .await
        .unwrap();
    queue(store, name).workflow(id)
}

// Guarantees: WC12
#[rstest]
#[tokio::test]
async fn a_signal_that_the_canceller_cannot_see_reaches_the_clean_up(
    #[values(false, true)] commits_first: bool,
) {
    let database = database();
    let store = open(&database).await;
    for level in LEVELS {
        let order = send(&store, level).await;
        let mut cancel = begin_at(&store, level).await;
        let mut payment = store.begin_tx().await.unwrap();
        order.signal_tx(&mut payment, PAID, &250).await.unwrap();
        let mut payment = Some(payment);
        if let Some(payment) = payment.take_if(|_| commits_first) {
            payment.commit().await.unwrap();
        }

        let outcome = soon(order.request_cancel_tx(&mut cancel)).await.unwrap();
        assert_eq!(outcome, CancelOutcome::Requested, "{level}");
        cancel.commit().await.unwrap();
        if let Some(payment) = payment {
            payment.commit().await.unwrap();
        }
        assert_eq!(clean_ups(&store, level).await, [Some(250)], "{level}");
    }
}

// Guarantees: WC12
#[rstest]
#[tokio::test]
async fn a_claim_leaves_a_cancelled_job_until_its_signal_is_decided(
    #[values(false, true)] commits: bool,
    #[values(false, true)] by_worker: bool,
) {
    let database = database();
    let store = open(&database).await;
    let order = send(&store, "orders").await;
    let mut payment = store.begin_tx().await.unwrap();
    order.signal_tx(&mut payment, PAID, &250).await.unwrap();
    soon(order.request_cancel()).await.unwrap();
    if by_worker {
        assert_eq!(soon(clean_ups(&store, "orders")).await, []);
    } else {
        let orders = queue(&store, "orders");
        assert!(soon(orders.claim_one("w")).await.unwrap().is_none());
    }
    let job = order.get().await.unwrap().unwrap();
    assert_eq!((job.state, job.attempts), (JobState::Pending, 0));

    match commits {
        true => payment.commit().await.unwrap(),
        false => payment.rollback().await.unwrap(),
    }
    queue(&store, "orders").run_now(job.id).await.unwrap();
    let expected = Vec::from_iter(commits.then_some(Some(250)));
    assert_eq!(clean_ups(&store, "orders").await, expected);
    assert_eq!(order.get().await.unwrap(), None);
}

// Guarantees: WC12
#[rstest]
#[tokio::test]
async fn a_signal_waits_for_an_uncommitted_cancellation(#[values(false, true)] commits: bool) {
    let database = database();
    let store = open(&database).await;
    let order = send(&store, "orders").await;
    let mut cancel = store.begin_tx().await.unwrap();
    let outcome = order.request_cancel_tx(&mut cancel).await.unwrap();
    assert_eq!(outcome, CancelOutcome::Cancelled);

    let decide = async {
        let waiting = "SELECT count(*) FROM pg_stat_activity
            WHERE datname = current_database() AND wait_event = 'transactionid'";
        poll_sql(&database, waiting, |count| count == "1").await;
        match commits {
            true => cancel.commit().await.unwrap(),
            false => cancel.rollback().await.unwrap(),
        }
    };
    let (outcome, ()) = tokio::join!(order.signal(PAID, &250), decide);
    let expected = match commits {
        true => SignalOutcome::NotFound,
        false => SignalOutcome::Live,
    };
    assert_eq!(outcome.unwrap(), expected);
}

// Guarantees: WC12
#[tokio::test]
async fn an_old_snapshot_cannot_signal_a_cancelled_job_even_after_trimming() {
    let database = database();
    let store = open(&database).await;
    let order = send(&store, "orders").await;
    let mut payment = begin_at(&store, "REPEATABLE READ").await;
    order.request_cancel().await.unwrap();
    database.sql("SELECT alkstore.trim_early_signals()");

    let error = order.signal_tx(&mut payment, PAID, &250).await.unwrap_err();
    assert!(error.is_transient(), "{error:?}");
    payment.rollback().await.unwrap();
    let retried = order.signal(PAID, &250).await.unwrap();
    assert_eq!(retried, SignalOutcome::NotFound);
}

#[rstest]
#[case::signals(true, "")]
#[case::cancels(false, "READ COMMITTED")]
#[case::serializable_cancels(false, "SERIALIZABLE")]
#[tokio::test]
async fn old_rows_are_deleted_without_a_sweep(#[case] signals: bool, #[case] level: &str) {
    let Some(server) = isolated_server() else {
        return;
    };
    let database = server.create_database();
    let store = open(&database).await;
    let first = send(&store, "orders").await;
    first.request_cancel().await.unwrap();
    let first = database.sql("SELECT run_id FROM alkstore.early_signals");
    let left = format!("SELECT count(*) FROM alkstore.early_signals WHERE run_id = {first}");

    let give_up = Instant::now() + Duration::from_secs(60);
    while database.sql(&left) != "0" {
        assert!(Instant::now() < give_up);
        // Only about one workflow in 64 triggers a trim.
        for _ in 0..64 {
            let order = send(&store, "orders").await;
            match signals {
                true => _ = order.signal(PAID, &250).await.unwrap(),
                false => {
                    let mut tx = begin_at(&store, level).await;
                    order.request_cancel_tx(&mut tx).await.unwrap();
                    tx.commit().await.unwrap();
                }
            }
        }
        queue(&store, "orders").claim_one("w").await.unwrap();
    }
}

// Guarantees: RU5, WC12
#[tokio::test]
async fn a_sender_to_many_children_holds_up_neither_their_parent_nor_a_claim() {
    let database = database();
    let store = open(&database).await;
    let (parent, ids) = start_parent(&store, &database, 200).await;
    let children = queue(&store, "children");
    let mut payments = store.begin_tx().await.unwrap();
    for id in &ids {
        let child = children.workflow(*id);
        child.signal_tx(&mut payments, PAID, &250).await.unwrap();
    }
    soon(parent.request_cancel()).await.unwrap();
    assert!(soon(children.claim_one("w")).await.unwrap().is_none());
}

/// Starts a workflow that waits for its children, and returns their ids too.
async fn start_parent(
    store: &Store<Postgres>,
    database: &Database<'_>,
    count: usize,
) -> (Workflow<Postgres>, Vec<i64>) {
    let parent = send(store, "parents").await;
    let parents = queue(store, "parents").typed::<i64>();
    let worker = store.worker("w", queue(store, "children").typed::<i64>());
    let worker = worker.handle(parents.slots(1), async move |mut run, _| {
        let (children, payloads) = (run.state.clone(), vec![1; count]);
        run.join("all", children.each(&payloads), DAY)
            .await
            .map(drop)
    });
    worker.drain_now().await.unwrap();
    let ids = database.sql("SELECT id FROM alkstore.jobs WHERE queue = 'children' ORDER BY id");
    (parent, ids.lines().map(|id| id.parse().unwrap()).collect())
}

// Guarantees: WC12, WC13
#[tokio::test]
async fn a_parent_spares_only_the_child_that_is_being_signalled() {
    let database = database();
    let store = open(&database).await;
    let (parent, ids) = start_parent(&store, &database, 5).await;
    let third = queue(&store, "children").workflow(ids[2]);

    let mut payment = store.begin_tx().await.unwrap();
    third.signal_tx(&mut payment, PAID, &250).await.unwrap();
    soon(parent.request_cancel()).await.unwrap();
    payment.commit().await.unwrap();
    // This finishes the cancellation if a slow machine has made the parent give up.
    let children = queue(&store, "children");
    let left = children.claim_one("w").await.unwrap().unwrap();
    assert_eq!(left.id, ids[2]);
    assert!(children.claim_one("w").await.unwrap().is_none());
    assert!(left.release().await.unwrap());
    assert_eq!(clean_ups(&store, "children").await, [Some(250)]);
}

// Guarantees: WC12, SG4
#[tokio::test]
async fn delayed_jobs_are_cancelled_once_their_signals_roll_back() {
    let database = database();
    let store = open(&database).await;
    let (parent, ids) = start_parent(&store, &database, 20).await;
    database.sql("UPDATE alkstore.jobs SET run_at = run_at + 86400 WHERE queue = 'children'");
    let children = queue(&store, "children");
    let mut payments = store.begin_tx().await.unwrap();
    for id in &ids[..2] {
        let child = children.workflow(*id);
        child.signal_tx(&mut payments, PAID, &250).await.unwrap();
    }
    soon(parent.request_cancel()).await.unwrap();

    let left = "SELECT count(*) FROM alkstore.jobs WHERE queue = 'children'";
    assert!(soon(children.claim_one("w")).await.unwrap().is_none());
    assert_eq!(database.sql(left), "2");
    payments.rollback().await.unwrap();
    assert!(children.claim_one("w").await.unwrap().is_none());
    assert_eq!(database.sql(left), "0");
}

// Guarantees: WC12
#[tokio::test]
async fn a_request_is_heard_behind_a_backlog_of_checks() {
    let database = database();
    let store = open(&database).await;
    let orders = queue(&store, "orders");
    let order = send(&store, "orders").await;
    let job = orders.claim_one("w").await.unwrap().unwrap();
    // A claim processes 1,024 checks, and takes the new ones first.
    order.request_cancel().await.unwrap();
    database.sql(
        "UPDATE alkstore.group_checks SET due_at = 0;
        INSERT INTO alkstore.group_checks (queue, group_key, due_at, since, run_id)
        SELECT 'orders', '', -1, 0, 1000000 + n FROM generate_series(1, 1024) AS n",
    );
    assert!(job.release().await.unwrap());
    assert!(orders.claim_one("w").await.unwrap().is_none());
    assert_eq!(order.get().await.unwrap(), None);
}

#[tokio::test]
async fn trimming_keeps_up_with_many_signals_per_workflow() {
    const ROWS: &str = "SELECT count(*) FROM alkstore.early_signals";
    let Some(server) = isolated_server() else {
        return;
    };
    let database = server.create_database();
    let store = open(&database).await;
    let mut payments = store.begin_tx().await.unwrap();
    for _ in 0..150 {
        let order = send(&store, "orders").await;
        for _ in 0..10 {
            order.signal_tx(&mut payments, PAID, &250).await.unwrap();
        }
    }
    payments.commit().await.unwrap();
    assert_eq!(database.sql(ROWS), "1500");

    queue(&store, "orders")
        .claim_one("w")
        .await
        .unwrap()
        .unwrap();
    assert_eq!(database.sql(ROWS), "0");
}
