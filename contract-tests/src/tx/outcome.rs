//! The ends of a transaction, and their results.

use std::future::pending;

use alkstore::{EnqueueOpts, Error, QueueOpts, Result, Tx};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::Harness;
use crate::support::{count_rows, deliver_one, error_of, numbers, offsets, read_all, within};

use super::observer::{Observer, write_everything};

/// A commit stores everything, for every process, and wakes the receivers. Nothing is visible
/// before.
// Guarantees: X1, X2
pub(super) async fn commit_keeps_everything<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut observer = Observer::new(h, &store).await;
    let mut tx = store.begin_tx().await.unwrap();
    let written = write_everything::<H, _>(&mut tx).await.unwrap();
    observer.was_not_woken(h).await;
    tx.commit().await.unwrap();
    observer.sees_everything(h, written).await;
}

/// A rollback leaves no job, message, event, wake, saved offset or business row.
// Guarantees: X1, X2
pub(super) async fn rollback_leaves_nothing<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut observer = Observer::new(h, &store).await;
    let mut tx = store.begin_tx().await.unwrap();
    write_everything::<H, _>(&mut tx).await.unwrap();
    tx.rollback().await.unwrap();
    observer.sees_nothing(h).await;
}

/// Dropping a transaction rolls it back.
// Guarantees: X1
pub(super) async fn drop_leaves_nothing<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut observer = Observer::new(h, &store).await;
    let mut tx = store.begin_tx().await.unwrap();
    write_everything::<H, _>(&mut tx).await.unwrap();
    drop(tx);
    observer.sees_nothing(h).await;
}

/// Aborting the task that holds a transaction rolls it back.
// Guarantees: X1
pub(super) async fn an_aborted_task_leaves_nothing<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut observer = Observer::new(h, &store).await;
    let (written, when_written) = oneshot::channel();
    let task = tokio::spawn(async move {
        let mut tx = store.begin_tx().await.unwrap();
        write_everything::<H, _>(&mut tx).await.unwrap();
        written.send(()).unwrap();
        pending::<()>().await;
        tx.commit().await
    });
    within(h, when_written).await.unwrap();
    task.abort();
    assert!(task.await.unwrap_err().is_cancelled());
    observer.sees_nothing(h).await;
}

/// A panic in the task that holds a transaction rolls it back.
// Guarantees: X1
pub(super) async fn a_panic_leaves_nothing<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut observer = Observer::new(h, &store).await;
    let task = tokio::spawn(async move {
        let mut tx = store.begin_tx().await.unwrap();
        write_everything::<H, _>(&mut tx).await.unwrap();
        panic!("on purpose, with the transaction held");
    });
    assert!(task.await.unwrap_err().is_panic());
    observer.sees_nothing(h).await;
}

/// `with_tx` commits if its body returns `Ok`, and returns the value.
// Guarantees: X1
pub(super) async fn with_tx_commits_if_its_body_returns_ok<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut observer = Observer::new(h, &store).await;
    let written = store
        .with_tx(async |tx| write_everything::<H, _>(tx).await)
        .await
        .unwrap();
    observer.sees_everything(h, written).await;
}

/// `with_tx` rolls back if its body returns an error, and returns the error.
// Guarantees: X1
pub(super) async fn with_tx_rolls_back_if_its_body_returns_an_error<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut observer = Observer::new(h, &store).await;
    let result = store.with_tx(async |tx| -> Result<()> {
        write_everything::<H, _>(tx).await?;
        tx.publish_tx("", &1).await.map(drop)
    });
    assert!(matches!(result.await, Err(Error::InvalidName { .. })));
    observer.sees_nothing(h).await;
}

/// `with_tx` rolls back if its body panics.
// Guarantees: X1
pub(super) async fn with_tx_rolls_back_if_its_body_panics<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut observer = Observer::new(h, &store).await;
    let task = tokio::spawn(async move {
        let body = async |tx: &mut Tx<H::Engine>| -> Result<()> {
            write_everything::<H, _>(tx).await?;
            panic!("on purpose, in the body");
        };
        store.with_tx(body).await
    });
    assert!(task.await.unwrap_err().is_panic());
    observer.sees_nothing(h).await;
}

/// `with_tx` rolls back if its future is dropped before the body ends.
// Guarantees: X1
pub(super) async fn with_tx_rolls_back_if_it_is_dropped<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut observer = Observer::new(h, &store).await;
    let (written, when_written) = oneshot::channel();
    let all = store.with_tx(async |tx| -> Result<()> {
        write_everything::<H, _>(tx).await?;
        written.send(()).unwrap();
        pending().await
    });
    tokio::select! {
        _ = all => panic!("the body does not end"),
        sent = within(h, when_written) => sent.unwrap(),
    }
    observer.sees_nothing(h).await;
}

/// The body of `with_tx` may return an error type of the caller.
// Guarantees: X1
pub(super) async fn with_tx_returns_the_callers_own_error<H: Harness>(h: &H) {
    #[derive(Debug)]
    enum Mine {
        Refused(u8),
        Store(Error),
    }
    impl From<Error> for Mine {
        fn from(error: Error) -> Self {
            Self::Store(error)
        }
    }
    let store = h.open().await;
    let result = store.with_tx(async |tx| -> Result<(), Mine> {
        tx.publish_tx("stream", &1).await?;
        Err(Mine::Refused(7))
    });
    assert!(matches!(result.await, Err(Mine::Refused(7))));
    let result =
        store.with_tx(async |tx| -> Result<i64, Mine> { Ok(tx.publish_tx("", &1).await?) });
    assert!(matches!(
        result.await,
        Err(Mine::Store(Error::InvalidName { .. }))
    ));
    assert!(read_all(&store, "stream").await.is_empty());
}

/// A business write that fails rolls back everything else in its transaction.
// Guarantees: X1, X2
pub(super) async fn a_failed_business_write_rolls_back_everything<H: Harness>(h: &H) {
    let store = h.open().await;
    store
        .with_tx(async |tx| H::insert_row(tx.connection(), "taken").await)
        .await
        .unwrap();
    let result = store.with_tx(async |tx| {
        tx.publish_tx("stream", &1).await?;
        tx.enqueue_tx("queue", EnqueueOpts::default(), &1).await?;
        tx.outbox_enqueue_tx("outbox", EnqueueOpts::default(), &1)
            .await?;
        tx.save_offset_tx("stream", "consumer", 1).await?;
        H::insert_row(tx.connection(), "new").await?;
        H::insert_row(tx.connection(), "taken").await
    });
    error_of(result.await);
    assert_eq!(count_rows::<H>(&store).await, 1);
    assert!(read_all(&store, "stream").await.is_empty());
    let stream = store.stream("stream").unwrap();
    assert_eq!(stream.get_offset("consumer").await.unwrap(), 0);
    let queue = store.queue("queue", QueueOpts::default()).unwrap();
    assert!(queue.claim_one("worker").await.unwrap().is_none());
    assert!(!deliver_one(&store, "outbox").await);
    assert_eq!(stream.publish(&1).await.unwrap(), 1);
}

/// A commit after a failed write returns `Ok` only if the other writes of the transaction are
/// stored.
// Guarantees: X1
pub(super) async fn a_commit_after_a_failed_write_returns_the_outcome<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut expected = 0;
    for uses_closure in [false, true] {
        let body = async |tx: &mut Tx<H::Engine>| {
            tx.publish_tx("stream", &1).await?;
            let key = format!("{uses_closure}");
            H::insert_row(tx.connection(), &key).await?;
            H::insert_row(tx.connection(), &key).await.unwrap_err();
            Ok::<_, Error>(())
        };
        let committed = if uses_closure {
            store.with_tx(body).await
        } else {
            let mut tx = store.begin_tx().await.unwrap();
            body(&mut tx).await.unwrap();
            tx.commit().await
        };
        expected += usize::from(committed.is_ok());
        assert_eq!(read_all(&store, "stream").await.len(), expected);
        assert_eq!(usize::try_from(count_rows::<H>(&store).await), Ok(expected));
    }
    store.stream("stream").unwrap().publish(&1).await.unwrap();
}

/// Some databases end a deadlock by rolling back one transaction, and then accept more statements on
/// its connection. If the caller ignores the error, `commit` must either store all the successful
/// writes, or fail and store none.
// Guarantees: X1, X2
pub(super) async fn a_commit_after_a_deadlock_stores_all_or_nothing<H: Harness>(h: &H) {
    if !h.concurrent_writers() {
        return;
    }
    let store = h.open().await;
    // An engine sees the errors of its own statements, but not those of the application's.
    for table in ["stream", "business"] {
        let lock_row = async |tx: &mut Tx<H::Engine>, name: &str| match table {
            "stream" => tx.publish_tx(name, &1).await.map(drop),
            _ => H::insert_row(tx.connection(), name).await,
        };
        let begin = async |own: &str| {
            let mut tx = store.begin_tx().await.unwrap();
            tx.save_offset_tx(own, "before", 1).await.unwrap();
            lock_row(&mut tx, own).await.unwrap();
            tx
        };
        let finish = async |mut tx: Tx<H::Engine>, own: &str, theirs: &str| {
            // A database needn't detect deadlocks. If it doesn't, we end this one by dropping `tx`.
            let locked = timeout(h.event_timeout(), lock_row(&mut tx, theirs)).await;
            if locked.is_err() {
                return;
            }
            let went_on = tx.save_offset_tx(own, "after", 1).await.is_ok();
            let commit = tx.commit().await;
            let stream = store.stream(own).unwrap();
            for (when, was_written) in [("before", true), ("after", went_on)] {
                assert_eq!(
                    stream.get_offset(when).await.unwrap() == 1,
                    was_written && commit.is_ok(),
                    "a write {when} a deadlock on {table} rows must be stored if and only if the commit succeeds: {commit:?}"
                );
            }
        };
        let (a, b) = (format!("{table} a"), format!("{table} b"));
        let (first, second) = (begin(&a).await, begin(&b).await);
        tokio::join!(finish(first, &a, &b), finish(second, &b, &a));
    }
}

/// A transaction without any operation can be committed, rolled back and dropped.
// Guarantees: X1
pub(super) async fn an_empty_transaction_can_commit_and_roll_back<H: Harness>(h: &H) {
    let store = h.open().await;
    store.begin_tx().await.unwrap().commit().await.unwrap();
    store.begin_tx().await.unwrap().rollback().await.unwrap();
    drop(store.begin_tx().await.unwrap());
    store.with_tx(async |_| Ok::<_, Error>(())).await.unwrap();
    assert_eq!(
        store.stream("stream").unwrap().publish(&1).await.unwrap(),
        1
    );
}

/// Transactions that are dropped or rolled back release their connections and locks.
// Guarantees: X1
pub(super) async fn abandoned_transactions_release_connections_and_locks<H: Harness>(h: &H) {
    let store = h.open().await;
    for round in 0..60 {
        let mut tx = within(h, store.begin_tx()).await.unwrap();
        assert_eq!(tx.publish_tx("stream", &round).await.unwrap(), 1);
        if round % 2 == 0 {
            drop(tx);
        } else {
            tx.rollback().await.unwrap();
        }
    }
    assert_eq!(
        store.stream("stream").unwrap().publish(&1).await.unwrap(),
        1
    );
}

/// A transaction can begin in one task, continue in a second and commit in a third.
// Guarantees: X1
pub(super) async fn a_transaction_can_move_between_tasks<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut tx = store.begin_tx().await.unwrap();
    tx.publish_tx("stream", &1).await.unwrap();
    let second = tokio::spawn(async move {
        tx.publish_tx("stream", &2).await.unwrap();
        tx
    });
    let tx = second.await.unwrap();
    tokio::spawn(tx.commit()).await.unwrap().unwrap();
    assert_eq!(numbers(&read_all(&store, "stream").await), [1, 2]);
}

/// Concurrent transactions of several processes all commit, and none is mixed with another.
// Guarantees: X1, X2
pub(super) async fn concurrent_transactions_all_commit<H: Harness>(h: &H) {
    const EACH: usize = 8;
    let mut tasks = Vec::new();
    for process in 0..4 {
        let store = h.open().await;
        tasks.push(tokio::spawn(async move {
            for round in 0..EACH {
                let key = format!("{process}/{round}");
                let all = store.with_tx(async |tx| -> Result<()> {
                    tx.publish_with_key_tx("stream", Some(&key), &0).await?;
                    H::insert_row(tx.connection(), &key).await?;
                    tx.publish_with_key_tx("stream", Some(&key), &1).await?;
                    tx.enqueue_tx("queue", EnqueueOpts::default(), &key)
                        .await
                        .map(drop)
                });
                all.await.unwrap();
            }
        }));
    }
    for task in tasks {
        within(h, task).await.unwrap();
    }
    let store = h.open().await;
    let all = 4 * EACH;
    assert_eq!(count_rows::<H>(&store).await, i64::try_from(all).unwrap());
    let events = read_all(&store, "stream").await;
    assert_eq!(offsets(&events), (1..).take(2 * all).collect::<Vec<_>>());
    for pair in events.chunks(2) {
        assert_eq!((numbers(pair), &pair[0].key), (vec![0, 1], &pair[1].key));
    }
    let queue = store.queue("queue", QueueOpts::default()).unwrap();
    assert_eq!(queue.claim_batch("worker", 100).await.unwrap().len(), all);
}
