//! The values that the methods of a transaction store.

use alkstore::{EnqueueOpts, Result};

use crate::Harness;
use crate::support::{find_job, numbers, offsets, read_all};

/// Per-job options have the same effect in a transaction as outside.
// Guarantees: T4, X7
pub(super) async fn job_options_apply_in_a_transaction<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut opts = EnqueueOpts::default()
        .run_at(7)
        .priority(-3)
        .max_attempts(9);
    opts.expires = Some(50);
    let mut delayed = opts.clone();
    delayed.delay = Some(100);
    let mut never = opts.clone();
    never.delay = Some(i64::MAX);
    never.expires = Some(i64::MAX);
    let ids = store.with_tx(async |tx| -> Result<_> {
        let at = tx.enqueue_tx("queue", opts, &1).await?;
        let delayed = tx.enqueue_tx("queue", delayed, &1).await?;
        Ok((at, delayed, tx.enqueue_tx("queue", never, &1).await?))
    });
    let (at, delayed, never) = ids.await.unwrap();
    let job = find_job(&store, "queue", at).await.unwrap();
    assert_eq!((job.run_at, job.priority, job.max_attempts), (7, -3, 9));
    assert_eq!(job.expires_at, Some(job.created_at + 50));
    let job = find_job(&store, "queue", delayed).await.unwrap();
    assert_eq!(job.run_at, job.created_at + 100);
    let job = find_job(&store, "queue", never).await.unwrap();
    assert_eq!(
        (job.run_at, job.expires_at),
        (i64::MAX, Some(i64::MAX)),
        "sums saturate"
    );
}

/// The offset of a publish that was rolled back is given to the next one.
// Guarantees: M1
pub(super) async fn rolled_back_transactions_leave_no_gap_in_the_offsets<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut kept = Vec::new();
    for round in 0..12 {
        let mut tx = store.begin_tx().await.unwrap();
        let first = tx.publish_tx("one", &round).await.unwrap();
        assert_eq!(tx.publish_tx("other", &round).await.unwrap(), first);
        assert_eq!(
            tx.publish_with_key_tx("one", Some("k"), &round)
                .await
                .unwrap(),
            first + 1
        );
        tx.publish_tx("other", &round).await.unwrap();
        match round % 3 {
            0 => tx.rollback().await.unwrap(),
            1 => drop(tx),
            _ => {
                tx.commit().await.unwrap();
                kept.extend([round, round]);
            }
        }
    }
    for stream in ["one", "other"] {
        let events = read_all(&store, stream).await;
        assert_eq!(offsets(&events), (1..=8).collect::<Vec<_>>());
        assert_eq!(numbers(&events), kept);
    }
}

/// A save in a transaction ignores an offset that is not greater than the saved one, be that
/// committed or saved by the same transaction.
// Guarantees: M5
pub(super) async fn saved_offsets_never_go_back_in_a_transaction<H: Harness>(h: &H) {
    let store = h.open().await;
    let stream = store.stream("stream").unwrap();
    stream.save_offset("consumer", 10).await.unwrap();
    let mut tx = store.begin_tx().await.unwrap();
    let mut before = 10;
    for (save, then) in [
        (9, 10),
        (12, 12),
        (11, 12),
        (0, 12),
        (-1, 12),
        (i64::MIN, 12),
    ] {
        let moved = tx.save_offset_tx("stream", "consumer", save).await.unwrap();
        assert_eq!(moved, then > before, "save of {save}");
        before = then;
        assert_eq!(tx.get_offset_tx("stream", "consumer").await.unwrap(), then);
    }
    let beyond = tx.save_offset_tx("stream", "beyond", i64::MAX).await;
    assert!(beyond.unwrap());
    assert!(!tx.save_offset_tx("stream", "negative", -5).await.unwrap());
    tx.commit().await.unwrap();
    assert_eq!(stream.get_offset("consumer").await.unwrap(), 12);
    assert_eq!(stream.get_offset("beyond").await.unwrap(), i64::MAX);
    assert_eq!(stream.get_offset("negative").await.unwrap(), 0);
}
