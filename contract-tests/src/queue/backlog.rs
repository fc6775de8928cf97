//! Unique jobs that are replaced while they wait behind other jobs.

use alkstore::{EnqueueOutcome, HOUR, MINUTE, OnConflict, Policy};

use super::*;
use crate::Harness;
use crate::sql::SqlCall;

/// Otherwise, a key that is sent more often than the backlog drains would never run.
// Guarantees: Q22
pub(super) async fn a_replaced_job_keeps_its_place_in_a_backlog<H: Harness>(h: &H) {
    let store = h.open().await;
    for is_grouped in [false, true] {
        for way in ["replace", "transaction", "debounce", "delay"] {
            let name = format!("{way}, grouped: {is_grouped}");
            let queue = store.queue(&name, QueueOpts::default()).unwrap();
            let queue = queue.typed::<i64>();
            let job = |payload, group| {
                let job = queue.job(payload);
                if is_grouped { job.group(group) } else { job }
            };
            if is_grouped {
                let ordered = Policy::default().group_limit(1);
                queue.set_policy(ordered).await.unwrap();
            }
            job(&1, "a").send().await.unwrap();
            let first = job(&0, "b").unique("key", OnConflict::Keep);
            first.send().await.unwrap();
            job(&3, "c").send().await.unwrap();
            // This claim also gives each group its round-robin position.
            assert!(take(&queue, "w").await.ack().await.unwrap());
            h.advance(600);

            let mut expected = [2, 3];
            match way {
                "replace" => {
                    let second = job(&2, "b").unique("key", OnConflict::Replace);
                    let sent = second.send().await.unwrap();
                    assert_eq!(sent.outcome, EnqueueOutcome::Replaced);
                }
                "transaction" => {
                    let mut tx = store.begin_tx().await.unwrap();
                    for payload in [&9, &2] {
                        let second = job(payload, "b").expires(HOUR);
                        let second = second.unique("key", OnConflict::RunAgain);
                        second.send_tx(&mut tx).await.unwrap();
                    }
                    tx.commit().await.unwrap();
                }
                // The longest wait is over, so the replacement is ready.
                "debounce" => {
                    let second = job(&2, "b").debounce("key", MINUTE, MINUTE);
                    second.send().await.unwrap();
                }
                _ => {
                    let second = job(&2, "b").delay(MINUTE);
                    let second = second.unique("key", OnConflict::Replace);
                    second.send().await.unwrap();
                    h.advance(70);
                    expected = [3, 2];
                }
            }
            for payload in expected {
                let claim = take(&queue, "w").await;
                assert_eq!(
                    claim.payload_as::<i64>().unwrap(),
                    payload,
                    "jobs were claimed in the wrong order ({name})"
                );
            }
        }
    }
}

/// SQL producers use the real clock, so this case backdates the jobs instead of advancing it.
// Guarantees: Q22
pub(super) async fn a_job_replaced_from_sql_keeps_its_place_in_a_backlog<H: Harness>(h: &H) {
    let store = h.open().await;
    for name in ["plain", "grouped"] {
        let queue = store.queue(name, QueueOpts::default()).unwrap();
        let send = async |payload, key: &str, run_at: i64| {
            let mut call = SqlCall::enqueue(name, payload)
                .with("unique_key", key)
                .with("on_conflict", "replace")
                .with("run_at", run_at);
            if name == "grouped" {
                call = call.with("group_key", key);
            }
            let mut tx = store.begin_tx().await.unwrap();
            H::call_sql(tx.connection(), &call).await.unwrap();
            tx.commit().await.unwrap();
        };
        for (payload, key) in [("1", "a"), ("0", "b"), ("3", "c")] {
            send(payload, key, 1000).await;
        }
        assert!(take(&queue, "w").await.ack().await.unwrap());
        send("2", "b", 2000).await;
        for payload in [2, 3] {
            let claim = take(&queue, "w").await;
            assert_eq!(
                claim.payload_as::<i64>().unwrap(),
                payload,
                "jobs were claimed in the wrong order ({name})"
            );
        }
    }
}
