use alkstore::{EnqueueOpts, Error, JobState, QueueOpts};
use serde::{Serialize, Serializer};
use serde_json::json;

use super::*;
use crate::Harness;
use crate::support::{Clock, default_job, error_of, job_of};

/// A job is pending until it is claimed, processing until it is acked, and then deleted.
// Guarantees: T1, Q6
pub(super) async fn a_job_is_pending_then_processing_then_deleted<H: Harness>(h: &H) {
    let (store, other) = (h.open().await, h.open().await);
    let (queue, clock) = (plain(&store), Clock::new(h, &store));
    let before = clock.now().await;
    let id = queue
        .enqueue(&json!({"n": [1, null]}), EnqueueOpts::default())
        .await
        .unwrap();
    let pending = job(&plain(&other), id).await;
    assert!((before..=clock.now().await).contains(&pending.created_at));
    let expected = default_job(id, "work", br#"{"n":[1,null]}"#, pending.created_at);
    assert_eq!(pending, expected);

    let before = clock.now().await;
    let claim = take(&plain(&other), "worker-1").await;
    let claimed_at = claim.claimed_at.expect("a claim has a time");
    assert!((before..=clock.now().await).contains(&claimed_at));
    let expected = job_of! {
        state: JobState::Processing,
        claims: 1,
        attempts: 1,
        worker_id: Some("worker-1".to_owned()),
        claimed_at: Some(claimed_at),
        claim_expires_at: Some(claimed_at + 300),
        ..pending
    };
    assert_eq!(*claim.job(), expected);
    assert_eq!(job(&queue, id).await, expected);
    none_ready(&queue).await;

    assert!(claim.ack().await.unwrap());
    assert_eq!(queue.get_job(id).await.unwrap(), None);
    none_ready(&queue).await;
}

/// A later job has a greater id, also after earlier jobs were deleted and after a restart.
// Guarantees: S3
pub(super) async fn ids_grow_and_are_never_reused<H: Harness>(h: &H) {
    let store = h.open().await;
    let forget = QueueOpts::default().dead_letter_retention(Duration::ZERO);
    let queue = with_opts(&store, forget);
    let acked = put(&queue, EnqueueOpts::default()).await;
    assert!(take(&queue, "w").await.ack().await.unwrap());
    let cancelled = put(&queue, EnqueueOpts::default()).await;
    assert!(queue.cancel(cancelled).await.unwrap());
    let purged = put(&queue, EnqueueOpts::default()).await;
    assert!(take(&queue, "w").await.fail(None).await.unwrap());
    h.advance(2);
    assert_eq!(queue.sweep_expired().await.unwrap().purged, 1);
    store.close().await;

    let store = h.open().await;
    let reopened = put(&plain(&store), EnqueueOpts::default()).await;
    let elsewhere = store.queue("elsewhere", QueueOpts::default()).unwrap();
    let elsewhere = put(&elsewhere, EnqueueOpts::default()).await;
    let ids = [acked, cancelled, purged, reopened, elsewhere];
    assert!(
        ids.is_sorted_by(|earlier, later| earlier < later),
        "later jobs must get greater ids: {ids:?}"
    );
}

/// The ids of a batch are in the order of its payloads, and all its jobs have the same times and
/// settings.
// Guarantees: T1, Q3
pub(super) async fn a_batch_keeps_the_order_of_its_payloads<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let payloads: Vec<u32> = (0..100).rev().collect();
    let opts = changed(|opts: &mut EnqueueOpts| {
        opts.delay = Some(-7);
        opts.priority = 4;
        opts.expires = Some(1000);
    });
    let ids = queue
        .clone()
        .typed()
        .each(&payloads)
        .__exact(opts)
        .send()
        .await
        .unwrap();
    assert_eq!(ids.len(), 100);
    assert!(
        ids.is_sorted_by(|earlier, later| earlier < later),
        "a batch's ids must ascend: {ids:?}"
    );
    let first = job(&queue, ids[0]).await;
    assert_eq!((first.run_at, first.priority), (first.created_at - 7, 4));
    assert_eq!(first.expires_at, Some(first.created_at + 1000));
    for (id, payload) in ids.iter().zip(&payloads) {
        let payload = payload.to_string().into_bytes();
        assert_eq!(
            job(&queue, *id).await,
            job_of! {
                id: *id,
                payload,
                ..first.clone()
            }
        );
    }
    assert_eq!(super::ids(&take_many(&queue, "w", 100).await), ids);
}

/// A batch with a payload that cannot be encoded enqueues no job.
// Guarantees: Q3
pub(super) async fn a_batch_is_enqueued_completely_or_not_at_all<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    for bad in 0..3 {
        let batch: Vec<_> = (0..3).map(|n| Payload { encodes: n != bad }).collect();
        let error = error_of(queue.clone().typed().each(&batch).send().await);
        assert!(matches!(error, Error::Codec(_)), "{error:?}");
    }
    let bad = Payload { encodes: false };
    let error = error_of(queue.enqueue(&bad, EnqueueOpts::default()).await);
    assert!(matches!(error, Error::Codec(_)), "{error:?}");
    none_ready(&queue).await;
}

struct Payload {
    encodes: bool,
}

impl Serialize for Payload {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.encodes {
            true => serializer.serialize_unit(),
            false => Err(serde::ser::Error::custom("on purpose")),
        }
    }
}

/// A batch without payloads returns no ids and stores nothing.
// Guarantees: Q3
pub(super) async fn an_empty_batch_enqueues_nothing<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let nothing: [&str; 0] = [];
    let ids = queue.clone().typed().each(&nothing).send().await.unwrap();
    assert_eq!(ids, [0; 0]);
    none_ready(&queue).await;
}

/// Pending, claimed and dead jobs are the same after all stores were closed.
// Guarantees: S3, Q1
pub(super) async fn jobs_survive_a_restart<H: Harness>(h: &H) {
    let store = h.open().await;
    let opts = visible_after(50)
        .max_attempts(7)
        .backoff_base(Duration::from_secs(2));
    let queue = with_opts(&store, opts.dead_letter_retention(Duration::from_secs(9)));
    let dead = put(&queue, EnqueueOpts::default()).await;
    assert!(take(&queue, "w").await.fail(Some("broken")).await.unwrap());
    let claimed = put(&queue, EnqueueOpts::default().priority(-3)).await;
    let _claim = take(&queue, "w").await;
    let pending = put(&queue, expiring(500).delay(Duration::from_secs(70))).await;
    let before = jobs(&queue, &[dead, claimed, pending]).await;
    store.close().await;

    let store = h.open().await;
    let queue = plain(&store);
    let after = jobs(&queue, &[dead, claimed, pending]).await;
    assert_eq!(after, before);
    let states = after
        .into_iter()
        .flatten()
        .map(|job| job.state)
        .collect::<Vec<_>>();
    assert_eq!(
        states,
        [JobState::Dead, JobState::Processing, JobState::Pending]
    );
    none_ready(&queue).await;
    h.advance(71);
    assert_eq!(ids(&take_many(&queue, "w", 2).await), [pending, claimed]);
}

/// `Tx::enqueue_tx` takes no queue handle, so the job has the default options of a queue and its
/// own.
// Guarantees: X7
pub(super) async fn enqueue_tx_uses_the_default_queue_options<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = with_opts(&store, visible_after(7).max_attempts(9));
    let own = expiring(90)
        .delay(Duration::from_secs(8))
        .priority(-2)
        .max_attempts(4);
    let mut tx = store.begin_tx().await.unwrap();
    let plain = tx
        .enqueue_tx("work", EnqueueOpts::default(), &"a")
        .await
        .unwrap();
    let own = tx.enqueue_tx("work", own, &"b").await.unwrap();
    tx.commit().await.unwrap();

    let plain = job(&queue, plain).await;
    let expected = default_job(plain.id, "work", br#""a""#, plain.created_at);
    assert_eq!(plain, expected);
    let own = job(&queue, own).await;
    let expected = job_of! {
        id: own.id,
        payload: br#""b""#.to_vec(),
        priority: -2,
        run_at: own.created_at + 8,
        max_attempts: 4,
        created_at: own.created_at,
        expires_at: Some(own.created_at + 90),
        ..expected
    };
    assert_eq!(own, expected);
}

/// `Queue::enqueue_tx` gives the job the options of the queue handle. The job exists if the
/// transaction commits.
// Guarantees: X7
pub(super) async fn enqueue_tx_of_a_queue_uses_its_options<H: Harness>(h: &H) {
    let store = h.open().await;
    let opts = visible_after(77)
        .max_attempts(9)
        .backoff_base(Duration::from_secs(3));
    let queue = with_opts(&store, opts.dead_letter_retention(Duration::from_secs(8)));
    let mut tx = store.begin_tx().await.unwrap();
    let dropped = queue
        .clone()
        .typed()
        .job(&"x")
        .priority(4)
        .send_tx(&mut tx)
        .await
        .unwrap();
    tx.rollback().await.unwrap();
    assert_eq!(queue.get_job(dropped).await.unwrap(), None);
    let mut tx = store.begin_tx().await.unwrap();
    let id = queue
        .clone()
        .typed()
        .job(&"x")
        .priority(4)
        .send_tx(&mut tx)
        .await
        .unwrap();
    tx.commit().await.unwrap();
    let job = job(&queue, id).await;
    let settings = (
        job.visibility_timeout_s,
        job.max_attempts,
        job.backoff_base_s,
    );
    assert_eq!(settings, (77, 9, 3));
    assert_eq!((job.dead_letter_retention_s, job.priority), (Some(8), 4));
}
