//! Deleting a unique key's data leaves the rows that share only its queue or only its name.

use alkstore::engine::{Scope, Workflows as _};
use alkstore::{DAY, EnqueueOutcome, OnConflict, TypedQueue};

use super::*;
use crate::Harness;

/// Returns the key `k` of the queue `work`, followed by its two neighbours.
fn keys<E: Engine>(store: &Store<E>) -> [(TypedQueue<E, i64>, &'static str); 3] {
    [("work", "k"), ("work", "other"), ("other", "k")].map(|(queue, key)| {
        (
            store.queue(queue, QueueOpts::default()).unwrap().typed(),
            key,
        )
    })
}

/// However a job ends, the queue's other keys and the same key in other queues stay taken.
// Guarantees: Q17
pub(super) async fn freeing_a_key_frees_no_other<H: Harness>(h: &H) {
    let store = h.open().await;
    let [(work, key), neighbours @ ..] = keys(&store);
    for (queue, key) in &neighbours {
        let job = queue.job(&0).unique(key, OnConflict::Keep);
        job.unique_for(DAY).send().await.unwrap();
        let claim = queue.claim_one("w").await.unwrap().unwrap();
        assert!(claim.ack().await.unwrap());
    }
    for call in ["ack", "cancel", "fail", "purge_dead"] {
        let mut job = work.job(&0).unique(key, OnConflict::Keep);
        if call == "purge_dead" {
            job = job.unique_for(DAY);
        }
        job.send().await.unwrap();
        let claim = work
            .claim_one("w")
            .await
            .unwrap()
            .expect("the key was free");
        let has_ended = match call {
            "ack" => claim.ack().await,
            "cancel" => work.cancel(claim.id).await,
            _ => claim.fail(None).await,
        };
        assert!(has_ended.unwrap());
        if call == "purge_dead" {
            assert_eq!(work.purge_dead(|_| true, 9).await.unwrap().changed, 2);
        }
        for (queue, key) in &neighbours {
            let sent = queue.job(&0).unique(key, OnConflict::Keep).send().await;
            assert_ne!(
                sent.unwrap().outcome,
                EnqueueOutcome::New,
                "`{call}` freed the key {key:?} of {:?}",
                queue.name()
            );
        }
    }
}

/// `drop_rerun` deletes the rerun of one key in one queue.
// Guarantees: Q18
pub(super) async fn dropping_a_rerun_drops_no_other<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut running = Vec::new();
    for (queue, key) in keys(&store) {
        let send = || queue.job(&0).unique(key, OnConflict::RunAgain).send();
        send().await.unwrap();
        let claim = queue.claim_one("w").await.unwrap().unwrap();
        send().await.unwrap();
        running.push((queue, claim));
    }
    let dropped = store.engine().drop_rerun(Scope::AutoCommit, "work", "k");
    dropped.await.unwrap();
    let mut runs_again = Vec::new();
    for (queue, claim) in running {
        assert!(claim.ack().await.unwrap());
        runs_again.push(queue.claim_one("w").await.unwrap().is_some());
    }
    assert_eq!(runs_again, [false, true, true]);
}
