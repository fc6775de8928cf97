//! What operations read while an old snapshot keeps dead rows from being removed.

use std::time::Duration;

use alkstore::EnqueueOpts;

use super::{all_closed, blocks_read, options, process};
use crate::queue::watermark::hold_snapshot;
use crate::support::{database, eventually, open_with, queue};

/// Checks that some work reads hardly more blocks while an old snapshot is held.
async fn assert_unaffected_by_snapshot(blocks: impl AsyncFn(bool) -> i64) {
    let (without, with) = (blocks(false).await, blocks(true).await);
    assert!(
        with <= without * 3 / 2,
        "{without} without a snapshot, {with} with one"
    );
}

/// Returns the blocks that the work on 10,000 jobs and 2000 events reads.
async fn blocks_after_much_work(with_snapshot: bool) -> i64 {
    let database = database();
    let store = open_with(&database, options().low_thresholds().pool(1)).await;
    let snapshot = match with_snapshot {
        true => Some(hold_snapshot(&database).await),
        false => None,
    };
    let (work, stream) = (queue(&store, "work"), store.stream("events").unwrap());
    for _ in 0..10 {
        let batch = work.clone().typed().each(&[1; 1000]).send().await;
        assert_eq!(batch.unwrap().len(), 1000);
        for _ in 0..10 {
            let jobs = work.claim_batch("w", 100).await.unwrap();
            assert_eq!(work.ack_batch(&jobs).await.unwrap(), 100);
        }
    }
    process(&work, 300).await;
    for _ in 0..2000 {
        stream.publish(&1).await.unwrap();
    }
    store.close().await;
    drop(snapshot);
    all_closed(&database).await;
    blocks_read(&database, &["jobs", "streams"])
}

#[tokio::test]
async fn an_old_snapshot_does_not_slow_claims_and_publishes_down() {
    assert_unaffected_by_snapshot(blocks_after_much_work).await;
}

#[tokio::test]
async fn single_claims_are_cheap_soon_after_batches_beside_an_old_snapshot() {
    let database = database();
    let store = open_with(&database, options().low_thresholds().pool(1)).await;
    database.sql("ALTER TABLE alkstore.jobs SET (autovacuum_enabled = false)");
    let work = queue(&store, "work");
    let _snapshot = hold_snapshot(&database).await;
    // A session reports its statistics when it ends.
    let entries = async || -> i64 {
        database.terminate("application_name LIKE 'alkstore%'");
        if database.server().version() < 15 {
            tokio::time::sleep(Duration::from_millis(1200)).await;
        }
        eventually(async || work.get_job(0).await.is_ok()).await;
        let read =
            "SELECT idx_tup_read FROM pg_stat_user_indexes WHERE indexrelname = 'jobs_ready'";
        database.sql(read).parse().unwrap()
    };
    process(&work, 60).await;
    let batches: i64 = alkstore_contract_tests::dials::size(4, 40);
    // The jobs of the second round are late.
    for opts in [EnqueueOpts::default(), EnqueueOpts::default().run_at(1)] {
        for _ in 0..batches {
            work.clone()
                .typed()
                .each(&[1; 1000])
                .__exact(opts.clone())
                .send()
                .await
                .unwrap();
            let jobs = work.claim_batch("w", 1000).await.unwrap();
            assert_eq!(work.ack_batch(&jobs).await.unwrap(), 1000);
        }
        // A mark is 40 ms behind the clock.
        tokio::time::sleep(Duration::from_millis(50)).await;
        for _ in 0..8 {
            process(&work, 1).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let before = entries().await;
        process(&work, 20).await;
        // One full survey may pass the entries of all batches.
        let read = entries().await - before;
        assert!(
            (20..2000 * batches + 4000).contains(&read),
            "{read} index entries"
        );
    }
}

/// Returns the blocks that 300 jobs read after 5000 have ended whose deadlines have passed.
async fn blocks_beside_passed_deadlines(with_snapshot: bool) -> i64 {
    let database = database();
    let store = open_with(&database, options().low_thresholds().pool(1)).await;
    let snapshot = match with_snapshot {
        true => Some(hold_snapshot(&database).await),
        false => None,
    };
    let work = queue(&store, "work");
    // The store notices the snapshot after some claims.
    process(&work, 300).await;
    let batch = work.clone().typed().each(&[1; 5000]).send().await;
    assert_eq!(batch.unwrap().len(), 5000);
    for _ in 0..50 {
        assert_eq!(work.claim_batch("w", 100).await.unwrap().len(), 100);
    }
    database.sql(
        "UPDATE alkstore.jobs SET claim_expires_at = claim_expires_at - 1000;
         DELETE FROM alkstore.jobs",
    );
    process(&work, 300).await;
    store.close().await;
    drop(snapshot);
    all_closed(&database).await;
    blocks_read(&database, &["jobs"])
}

#[tokio::test]
async fn passed_deadlines_do_not_slow_claims_down_beside_an_old_snapshot() {
    assert_unaffected_by_snapshot(blocks_beside_passed_deadlines).await;
}
