use alkstore::{EnqueueOutcome, Enqueued, Error, OnConflict, Result, Store};
use futures::future::join_all;

use super::*;
use crate::Harness;
use crate::support::{refused, within};
use EnqueueOutcome::{Kept, New, Replaced, WillRunAgain};
use OnConflict::{Keep, Replace, RunAgain};

/// Enqueues a job with the key "k".
async fn unique<E: Engine>(queue: &Queue<E>, payload: &str, on_conflict: OnConflict) -> Enqueued {
    queue
        .clone()
        .typed()
        .job(&payload)
        .unique("k", on_conflict)
        .send()
        .await
        .unwrap()
}

async fn take_payload<E: Engine>(queue: &Queue<E>) -> (JobHandle<E>, String) {
    let claim = take(queue, "w").await;
    let payload = claim.payload_as().unwrap();
    (claim, payload)
}

/// While a job is pending or processing, its key is taken in its queue, and free elsewhere.
// Guarantees: Q17
pub(super) async fn a_key_has_one_live_job<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let first = unique(&queue, "first", Keep).await;
    assert_eq!(first.outcome, New);
    assert_eq!(job(&queue, first.id).await.unique_key.as_deref(), Some("k"));
    assert_eq!(
        unique(&queue, "second", Keep).await,
        Enqueued::new(first.id, Kept)
    );
    let other = store.queue("other", QueueOpts::default()).unwrap();
    assert_eq!(unique(&other, "other", Keep).await.outcome, New);
    let another_key = queue
        .clone()
        .typed()
        .job(&"K")
        .unique("K", Keep)
        .send()
        .await
        .unwrap();
    assert_eq!(another_key.outcome, New);
    let (claim, payload) = take_payload(&queue).await;
    assert_eq!(payload, "first");
    assert_eq!(
        unique(&queue, "second", Keep).await,
        Enqueued::new(first.id, Kept)
    );
    assert!(claim.retry("once more", Some(0)).await.unwrap());
    assert_eq!(unique(&queue, "second", Keep).await.outcome, Kept);
}

/// Every end of a job frees its key.
// Guarantees: Q17
pub(super) async fn the_end_of_a_job_frees_its_key<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = with_opts(&store, visible_after(10));
    let end = async |end: &str| {
        let enqueued = unique(&queue, end, Keep).await;
        assert_eq!(enqueued.outcome, New, "before {end}");
        enqueued.id
    };
    end("ack").await;
    assert!(take(&queue, "w").await.ack().await.unwrap());
    end("ack_batch").await;
    let claims = take_many(&queue, "w", 1).await;
    assert_eq!(queue.ack_batch(&claims).await.unwrap(), 1);
    end("ack_tx").await;
    let claim = take(&queue, "w").await;
    let mut tx = store.begin_tx().await.unwrap();
    assert!(tx.ack_tx(&claim).await.unwrap());
    tx.commit().await.unwrap();
    end("fail").await;
    assert!(take(&queue, "w").await.fail(None).await.unwrap());
    let id = end("cancel").await;
    assert!(queue.cancel(id).await.unwrap());
    end("lapse").await;
    for _ in 0..3 {
        take(&queue, "w").await;
        h.advance(12);
    }
    none_ready(&queue).await;
    end("the last").await;
}

/// An expired job does not block its key, whether it was swept or not.
// Guarantees: Q17
pub(super) async fn an_expired_job_does_not_block_its_key<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    for swept in [false, true] {
        let opts = expiring(10);
        let typed = queue.clone().typed();
        let old = typed.job(&"old").unique("k", Keep).__exact(opts);
        let expired = old.send().await.unwrap();
        assert_eq!(expired.outcome, New);
        h.advance(11);
        if swept {
            assert_eq!(queue.sweep_expired().await.unwrap().expired, 1);
        }
        let next = unique(&queue, "new", RunAgain).await;
        assert_eq!(next.outcome, New);
        assert_eq!(job(&queue, expired.id).await.state, JobState::Dead);
        assert!(queue.cancel(next.id).await.unwrap());
    }
}

/// A pending job is replaced with all of its options, as if it was new. A job that is processing is
/// kept.
// Guarantees: Q18
pub(super) async fn a_pending_job_can_be_replaced<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let first = unique(&queue, "first", Replace).await;
    assert!(
        take(&queue, "w")
            .await
            .retry("broken", Some(0))
            .await
            .unwrap()
    );
    let replaced = queue
        .clone()
        .typed()
        .job(&"second")
        .unique("k", Replace)
        .priority(7)
        .max_attempts(9)
        .header("a", "b")
        .send()
        .await;
    assert_eq!(replaced.unwrap(), Enqueued::new(first.id, Replaced));
    let now = job(&queue, first.id).await;
    assert_eq!((now.priority, now.max_attempts, now.attempts), (7, 9, 0));
    assert_eq!((now.claims, now.last_error.as_deref()), (1, None));
    assert_eq!(now.headers.get("a"), Some("b"));
    let (claim, payload) = take_payload(&queue).await;
    assert_eq!(
        (payload.as_str(), claim.attempts, claim.claims),
        ("second", 1, 2)
    );
    assert_eq!(
        unique(&queue, "third", Replace).await,
        Enqueued::new(first.id, Kept)
    );
    assert!(claim.ack().await.unwrap());
    none_ready(&queue).await;
}

/// A job that was enqueued while the one of its key was processing runs after it has ended, with the
/// last payload, and never at the same time.
// Guarantees: Q18
pub(super) async fn a_processing_job_runs_again<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = with_opts(&store, visible_after(10));
    let first = unique(&queue, "0", RunAgain).await;
    let mut claim = take(&queue, "w").await;
    for (n, end) in ["ack", "fail", "cancel", "lapse"].into_iter().enumerate() {
        let id = claim.id;
        for payload in ["lost".to_owned(), (n + 1).to_string()] {
            let again = unique(&queue, &payload, RunAgain).await;
            assert_eq!(again, Enqueued::new(id, WillRunAgain), "before {end}");
        }
        none_ready(&queue).await;
        let mut wakes = queue.listen().await.unwrap();
        match end {
            "ack" => assert!(claim.ack().await.unwrap()),
            "fail" => assert!(claim.fail(None).await.unwrap()),
            "cancel" => assert!(queue.cancel(id).await.unwrap()),
            _ => {
                assert!(claim.retry("", Some(0)).await.unwrap());
                for _ in 0..2 {
                    take(&queue, "w").await;
                    h.advance(12);
                }
                // This claim ends the lapsed one, whose job has no attempts left.
            }
        }
        if end != "lapse" {
            within(h, wakes.recv()).await.expect("it is open");
        }
        let (next, payload) = take_payload(&queue).await;
        assert_eq!(
            (payload, next.attempts),
            ((n + 1).to_string(), 1),
            "the rerun after {end} must be a first attempt with the latest payload"
        );
        assert!(next.id > first.id && next.id != id);
        claim = next;
    }
    assert!(claim.ack().await.unwrap());
    none_ready(&queue).await;
    assert_eq!(unique(&queue, "free", Keep).await.outcome, New);
}

/// A job that became pending again is replaced together with the run that waits for its end.
// Guarantees: Q18
pub(super) async fn a_replaced_job_has_no_second_run<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    unique(&queue, "first", RunAgain).await;
    let claim = take(&queue, "w").await;
    assert_eq!(
        unique(&queue, "second", RunAgain).await.outcome,
        WillRunAgain
    );
    assert!(claim.release().await.unwrap());
    assert_eq!(unique(&queue, "third", RunAgain).await.outcome, Replaced);
    let (claim, payload) = take_payload(&queue).await;
    assert_eq!(payload, "third");
    assert!(claim.ack().await.unwrap());
    none_ready(&queue).await;
}

/// A key can stay taken for a time after its job has ended.
// Guarantees: Q17
pub(super) async fn a_key_can_stay_taken_after_the_end<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let deliver = async |on_conflict| {
        queue
            .clone()
            .typed()
            .job(&"delivery")
            .unique("k", on_conflict)
            .unique_for(Duration::from_secs(100))
            .send()
            .await
            .unwrap()
    };
    let first = deliver(Keep).await;
    h.advance(1000);
    assert!(take(&queue, "w").await.ack().await.unwrap());
    for on_conflict in [Keep, Replace, RunAgain] {
        h.advance(30);
        assert_eq!(deliver(on_conflict).await, Enqueued::new(first.id, Kept));
    }
    h.advance(11);
    assert_eq!(deliver(Keep).await.outcome, New);
    assert!(take(&queue, "w").await.ack().await.unwrap());
    h.advance(101);
    assert_eq!(queue.sweep_expired().await.unwrap(), Swept::default());
    assert_eq!(deliver(Keep).await.outcome, New);
}

/// In a transaction a key is taken from its commit on, and a rollback leaves it free.
// Guarantees: Q17
pub(super) async fn a_key_is_taken_in_a_transaction<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let within_tx = async |commit: bool| -> Result<Enqueued> {
        let mut tx = store.begin_tx().await?;
        let first = queue
            .clone()
            .typed()
            .job(&"tx")
            .unique("k", Keep)
            .send_tx(&mut tx)
            .await?;
        assert_eq!(
            queue
                .clone()
                .typed()
                .job(&"again")
                .unique("k", Keep)
                .send_tx(&mut tx)
                .await?,
            Enqueued::new(first.id, Kept)
        );
        if commit {
            tx.commit().await?
        } else {
            tx.rollback().await?
        }
        Ok(first)
    };
    assert_eq!(within_tx(false).await.unwrap().outcome, New);
    none_ready(&queue).await;
    let committed = within_tx(true).await.unwrap();
    assert_eq!(committed.outcome, New);
    assert_eq!(
        unique(&queue, "late", Keep).await,
        Enqueued::new(committed.id, Kept)
    );
}

/// A batch treats its jobs as if they were enqueued one after the other.
// Guarantees: Q17
pub(super) async fn a_batch_of_unique_jobs_is_in_order<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let (typed, mut keys) = (queue.clone().typed(), ["z", "a", "z", "m"].into_iter());
    let jobs = typed
        .each(&[1, 2, 3, 4])
        .unique_by(|_| keys.next().unwrap(), Replace);
    let enqueued = jobs.send().await.unwrap();
    let outcomes: Vec<_> = enqueued.iter().map(|enqueued| enqueued.outcome).collect();
    assert_eq!(outcomes, [New, New, Replaced, New]);
    assert_eq!(enqueued[0].id, enqueued[2].id);
    assert_eq!(job(&queue, enqueued[0].id).await.payload, b"3");
    let none = typed.each(&[]).unique_by(|_| "k", Keep).send().await;
    assert_eq!(none.unwrap(), []);
}

/// Of concurrent enqueues in several processes one is new at a time, while the jobs are processed.
// Guarantees: Q17
pub(super) async fn concurrent_enqueues_of_a_key_never_make_two_jobs<H: Harness>(h: &H) {
    let stores = [h.open().await, h.open().await];
    let producers = (0..6).map(|n: usize| {
        let queue = plain(&stores[n % 2]);
        tokio::spawn(async move {
            let mut new = 0;
            for _ in 0..15 {
                let outcome = unique(&queue, "payload", Keep).await.outcome;
                new += usize::from(outcome == New);
            }
            new
        })
    });
    let producers: Vec<_> = producers.collect();
    let all = join_all(producers);
    let worker = plain(&stores[1]);
    let mut processed = 0;
    let mut all = std::pin::pin!(all);
    let new = within(h, async {
        loop {
            let claims = worker.claim_batch("w", 10).await.unwrap();
            assert!(claims.len() <= 1, "{} live jobs have one key", claims.len());
            processed += worker.ack_batch(&claims).await.unwrap();
            if claims.is_empty()
                && let std::task::Poll::Ready(new) = futures::poll!(&mut all)
            {
                break new;
            }
            tokio::task::yield_now().await;
        }
    });
    let new: usize = new.await.into_iter().map(|new| new.unwrap()).sum();
    processed += worker
        .ack_batch(&worker.claim_batch("w", 10).await.unwrap())
        .await
        .unwrap();
    assert_eq!(processed, new);
}

/// A key is a local name, and only a job with a key can keep it.
// Guarantees: Q17
pub(super) async fn invalid_keys_and_their_options_are_refused<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    for key in ["", " ", "a\0b", &"k".repeat(256)] {
        let error = refused(queue.clone().typed().job(&"x").unique(key, Keep).send());
        assert!(matches!(error, Error::InvalidName { .. }), "{error:?}");
    }
    let typed = queue.clone().typed();
    let error = refused(typed.job(&"x").unique_for(alkstore::MINUTE).send());
    assert!(
        matches!(
            error,
            Error::InvalidArgument {
                argument: "unique_for",
                ..
            }
        ),
        "{error:?}"
    );
    none_ready(&queue).await;
}

/// Unique jobs survive a restart with their keys and next runs.
// Guarantees: Q17
pub(super) async fn keys_and_next_runs_survive_a_restart<H: Harness>(h: &H) {
    let store: Store<_> = h.open().await;
    let queue = plain(&store);
    unique(&queue, "first", RunAgain).await;
    let id = take(&queue, "w").await.id;
    assert_eq!(
        unique(&queue, "second", RunAgain).await.outcome,
        WillRunAgain
    );
    store.close().await;
    let queue = plain(&h.open().await);
    assert_eq!(unique(&queue, "third", Keep).await, Enqueued::new(id, Kept));
    assert!(queue.cancel(id).await.unwrap());
    assert_eq!(take_payload(&queue).await.1, "second");
}
