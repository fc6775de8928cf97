use std::time::Duration;

use alkstore::engine::{Operate as _, Scope};
use alkstore::{EnqueueOpts, EnqueueOutcome, OnConflict};

use super::*;
use crate::Harness;
use crate::support::{race_with_commit, within};

/// The new job has everything that the dead one was enqueued with, and all of its attempts. The dead one is
/// gone.
// Guarantees: A4
pub(super) async fn a_dead_job_runs_again_as_a_new_one<H: Harness>(h: &H) {
    let store = h.open().await;
    let opts = QueueOpts::default()
        .max_attempts(7)
        .lease(Duration::from_secs(11))
        .backoff_max(Duration::from_secs(99))
        .dead_letter_retention(Duration::from_secs(12_345));
    let queue = store.queue("work", opts).unwrap();
    let opts = EnqueueOpts::default()
        .priority(4)
        .header("tenant", "acme")
        .expires(Duration::from_secs(5000));
    let dead = kill(&queue, "pay", opts, "broken").await;
    let mut wakes = queue.listen().await.unwrap();
    let id = queue.requeue(dead).await.unwrap().expect("the job is dead");
    assert!(id > dead);
    within(h, wakes.recv()).await.expect("the store is open");
    assert_eq!(queue.get_exact_job(dead).await.unwrap(), None);
    let job = queue.get_job(id).await.unwrap().expect("it was requeued");
    assert_eq!(job.state, JobState::Pending);
    assert_eq!(
        (&*job.payload, job.priority, job.attempts),
        (&b"\"pay\""[..], 4, 0)
    );
    assert_eq!(job.headers.get("tenant"), Some("acme"));
    assert_eq!((job.max_attempts, job.visibility_timeout_s), (7, 11));
    assert_eq!(
        (job.backoff_max_s, job.dead_letter_retention_s),
        (Some(99), Some(12_345))
    );
    assert_eq!(job.expires_at, Some(job.created_at + 5000));
    assert_eq!(job.last_error, None);
    assert_eq!(queue.requeue(dead).await.unwrap(), None, "it is gone");
}

/// Only dead jobs of the queue can be requeued or purged.
// Guarantees: A4
pub(super) async fn a_live_job_is_not_requeued<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = queue(&store);
    let live = queue.enqueue(&1, EnqueueOpts::default()).await.unwrap();
    assert_eq!(queue.requeue(live).await.unwrap(), None);
    assert_eq!(queue.requeue(live + 1000).await.unwrap(), None);
    let claim = queue
        .claim_one("w")
        .await
        .unwrap()
        .expect("it is still there");
    assert_eq!(queue.requeue(live).await.unwrap(), None);
    assert!(claim.fail(None).await.unwrap());
    let other = store.queue("other", QueueOpts::default()).unwrap();
    assert_eq!(other.requeue(live).await.unwrap(), None);
    assert!(queue.requeue(live).await.unwrap().is_some());
}

/// While a requeue's transaction holds a dead job, others still see the job, but can't also requeue
/// or purge it.
// Guarantees: A4
pub(super) async fn a_dead_job_is_taken_by_one_requeue_or_purge<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let queue = queue(&other);
    for purges in [false, true] {
        let ids = [kill(&queue, "", EnqueueOpts::default(), "broken").await];
        let mut tx = store.begin_tx().await.unwrap();
        let taken = store
            .engine()
            .take_dead(Scope::InTx(tx.connection()), "work", &ids);
        assert_eq!(taken.await.unwrap().len(), 1);
        assert!(
            queue.get_job(ids[0]).await.unwrap().is_some(),
            "the dead job was deleted before the commit"
        );
        let rival = async {
            match purges {
                true => queue.purge_dead(|_| true, 1).await.unwrap().changed > 0,
                false => queue.requeue(ids[0]).await.unwrap().is_some(),
            }
        };
        assert!(
            !race_with_commit(h, tx, rival).await,
            "a dead job was taken twice"
        );
    }
}

/// A requeued job takes its unique key again. While another live job has the key, the dead one stays. A key that
/// is taken only for a time after the end of the job does not prevent it.
// Guarantees: A4
pub(super) async fn a_requeued_job_keeps_its_key<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = queue(&store);
    let enqueue = async |payload: &str| {
        queue
            .clone()
            .typed()
            .job(&payload)
            .unique("k", OnConflict::Keep)
            .unique_for(Duration::from_secs(1000))
            .send()
            .await
            .unwrap()
    };
    let first = enqueue("first").await;
    let claim = queue.claim_one("w").await.unwrap().expect("a job is ready");
    assert!(claim.fail(None).await.unwrap());
    assert_eq!(enqueue("too early").await.outcome, EnqueueOutcome::Kept);
    let again = queue
        .requeue(first.id)
        .await
        .unwrap()
        .expect("the key is not in use");
    let kept = enqueue("third").await;
    assert_eq!((kept.id, kept.outcome), (again, EnqueueOutcome::Kept));

    let claim = queue.claim_one("w").await.unwrap().expect("a job is ready");
    assert!(claim.fail(None).await.unwrap());
    let new = enqueue("new").await;
    assert_eq!(new.outcome, EnqueueOutcome::New);
    assert_eq!(
        queue.requeue(again).await.unwrap(),
        None,
        "another job has the key"
    );
    let dead = queue
        .get_job(again)
        .await
        .unwrap()
        .expect("the job is still dead");
    assert_eq!(
        (dead.state, dead.payload),
        (JobState::Dead, b"\"first\"".to_vec())
    );
}

/// A filter selects the jobs, in the order of their ids and up to the limit.
// Guarantees: A4
pub(super) async fn jobs_that_satisfy_a_filter_are_requeued<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = queue(&store);
    let mut dead = Vec::new();
    for n in 0..6 {
        let error = if n % 2 == 0 { "timeout" } else { "refused" };
        dead.push(kill(&queue, &n.to_string(), EnqueueOpts::default(), error).await);
    }
    let timed_out = |job: &alkstore::Job| job.last_error.as_deref() == Some("timeout");
    assert_eq!(queue.requeue_where(timed_out, 0).await.unwrap().changed, 0);
    assert_eq!(queue.requeue_where(timed_out, 2).await.unwrap().changed, 2);
    let left = [dead[1], dead[3], dead[4], dead[5]];
    assert_eq!(list(&queue, JobState::Dead, 10).await, left);
    assert_eq!(
        queue
            .requeue_where(|_| true, u64::MAX)
            .await
            .unwrap()
            .changed,
        4
    );
    let payloads = queue.claim_batch("w", 10).await.unwrap();
    let payloads: Vec<String> = payloads
        .iter()
        .map(|job| job.payload_as().unwrap())
        .collect();
    assert_eq!(payloads, ["0", "2", "1", "3", "4", "5"]);
}

/// A purge deletes the jobs that a filter selects, up to the limit.
// Guarantees: A4
pub(super) async fn jobs_that_satisfy_a_filter_are_purged<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = queue(&store);
    let live = queue
        .enqueue(&(), EnqueueOpts::default().priority(-1))
        .await
        .unwrap();
    let mut dead = Vec::new();
    for n in 0..5 {
        dead.push(kill(&queue, &n.to_string(), EnqueueOpts::default(), "broken").await);
    }
    let is_late = |job: &alkstore::Job| job.id > dead[1];
    assert_eq!(queue.purge_dead(is_late, 2).await.unwrap().changed, 2);
    assert_eq!(
        list(&queue, JobState::Dead, 10).await,
        [dead[0], dead[1], dead[4]]
    );
    assert_eq!(queue.purge_dead(|_| true, 100).await.unwrap().changed, 3);
    assert_eq!(queue.purge_dead(|_| true, 100).await.unwrap().changed, 0);
    assert!(queue.get_job(live).await.unwrap().is_some());
}

/// An outbox is operated through its queue, which has the name of the outbox.
// Guarantees: A4
pub(super) async fn dead_messages_of_an_outbox_are_requeued<H: Harness>(h: &H) {
    let store = h.open().await;
    let outbox = store
        .outbox_with("mail", QueueOpts::outbox().max_attempts(1))
        .unwrap();
    outbox
        .enqueue(&"hello", EnqueueOpts::default())
        .await
        .unwrap();
    let refused = outbox.run_once("w", async |_| Err::<(), _>("refused"));
    assert!(refused.await.unwrap());
    let queue = outbox.queue();
    assert_eq!(queue.name(), "mail");
    let dead = queue.jobs(JobState::Dead, None, 10).await.unwrap().jobs;
    assert_eq!((dead.len(), &*dead[0].queue), (1, "mail"));
    assert!(queue.requeue(dead[0].id).await.unwrap().is_some());
    queue.pause().await.unwrap();
    let deliver = || outbox.run_once("w", async |_| Ok::<_, std::io::Error>(()));
    assert!(!deliver().await.unwrap(), "the outbox is paused");
    queue.resume().await.unwrap();
    assert!(deliver().await.unwrap());
}

/// A key that is taken after the end of a job stays taken when an older dead job with that key is purged.
// Guarantees: A4
pub(super) async fn a_purged_job_frees_no_key_of_a_later_one<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = queue(&store);
    let enqueue = async || {
        queue
            .clone()
            .typed()
            .job(&1)
            .unique("delivery", OnConflict::Keep)
            .unique_for(Duration::from_secs(1000))
            .send()
            .await
            .unwrap()
            .outcome
    };
    assert_eq!(enqueue().await, EnqueueOutcome::New);
    let claim = queue.claim_one("w").await.unwrap().unwrap();
    assert!(claim.fail(None).await.unwrap());
    h.advance(2000);
    assert_eq!(enqueue().await, EnqueueOutcome::New);
    let claim = queue.claim_one("w").await.unwrap().unwrap();
    assert!(claim.ack().await.unwrap());
    assert_eq!(queue.purge_dead(|_| true, 10).await.unwrap().changed, 1);
    assert_eq!(enqueue().await, EnqueueOutcome::Kept);
}

// Guarantees: A4
pub(super) async fn a_bulk_requeue_keeps_the_order_of_jobs_with_and_without_keys<H: Harness>(
    h: &H,
) {
    let store = h.open().await;
    let queue = queue(&store).typed::<i64>();
    for number in 1..=7 {
        let (job, key) = (queue.job(&number), number.to_string());
        if number % 3 == 1 {
            job.unique(&key, alkstore::OnConflict::Keep)
                .send()
                .await
                .unwrap();
        } else {
            job.send().await.unwrap();
        }
    }
    for claim in queue.claim_batch("w", 9).await.unwrap().into_iter().rev() {
        assert!(claim.fail(None).await.unwrap());
    }
    assert_eq!(queue.requeue_where(|_| true, 9).await.unwrap().changed, 7);
    let claims = queue.claim_batch("w", 9).await.unwrap();
    let numbers = claims
        .iter()
        .map(|claim| claim.job().payload_as::<i64>().unwrap());
    assert_eq!(Vec::from_iter(numbers), [1, 2, 3, 4, 5, 6, 7]);
}

// Guarantees: A2
pub(super) async fn dead_jobs_can_be_listed_from_the_newest<H: Harness>(h: &H) {
    let store = h.open().await;
    let mut ids = Vec::new();
    for name in ["work", "wor", "work", "works", "work", "work", "work"] {
        let queue = store.queue(name, QueueOpts::default()).unwrap();
        let id = kill(&queue, "pay", EnqueueOpts::default(), "broken").await;
        ids.extend((name == "work").then_some(id));
    }
    let mut before = i64::MAX;
    for expected in [&[ids[4], ids[3]][..], &[ids[2], ids[1]], &[ids[0]], &[]] {
        let page = store.engine().list_newest_dead("work", before, 2, 1 << 20);
        let page = Vec::from_iter(page.await.unwrap().iter().map(|job| job.id));
        assert_eq!(page, expected);
        before = page.last().copied().unwrap_or(before);
    }
}
