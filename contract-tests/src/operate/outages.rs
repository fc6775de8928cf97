//! Bulk requeues during and after an outage.

use std::sync::Mutex;
use std::time::Duration;

use alkstore::worker::Failure;
use alkstore::{DAY, Error, HOUR, Job, MINUTE, OnConflict, SpareReason};

use super::*;
use crate::Harness;
use crate::support::{block_on, error_of};

// Guarantees: RP17
pub(super) async fn a_requeue_with_retries_outlasts_the_outage<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = queue(&store).typed::<i64>();
    queue.job(&0).send().await.unwrap();
    let keyed = queue.job(&1).unique("k", OnConflict::Keep);
    keyed.send().await.unwrap();
    let worker = |is_up: bool| {
        let call = async move |_, _| is_up.then_some(()).ok_or(Failure::from("503"));
        store.worker("w", ()).handle(queue.slots(2), call)
    };
    let (down, up, clock) = (worker(false), worker(true), h.clock());
    assert_eq!(down.drain_for(&clock, HOUR).await.unwrap().dead, 2);
    let requeued = queue.requeue_with_retries(|_| true, 9, 2 * HOUR).await;
    assert_eq!(requeued.unwrap().changed, 2);
    assert_eq!(down.drain_for(&clock, 2 * HOUR).await.unwrap().dead, 0);
    assert_eq!(up.drain_for(&clock, 2 * HOUR).await.unwrap().done, 2);
}

/// The job's own options count, not those of the handle that requeues it.
// Guarantees: RP17
pub(super) async fn a_requeue_with_retries_gives_the_attempts_of_retry_for<H: Harness>(h: &H) {
    let store = h.open().await;
    let opts = QueueOpts::default;
    for (sent_with, expected) in [
        (opts().max_attempts(999), opts().max_attempts(999)),
        (opts(), opts()),
        (
            opts().constant_backoff(MINUTE),
            opts().constant_backoff(MINUTE),
        ),
        (opts().backoff_base(Duration::ZERO), opts()),
        (opts().constant_backoff(Duration::ZERO), opts()),
    ] {
        let sender = store.queue("work", sent_with).unwrap();
        kill(&sender, "requeued", EnqueueOpts::default(), "503").await;
        let requeued = queue(&store).requeue_with_retries(|_| true, 9, HOUR).await;
        assert_eq!(requeued.unwrap().changed, 1);
        let patient = store.queue("work", expected.retry_for(HOUR)).unwrap();
        patient
            .enqueue("new", EnqueueOpts::default())
            .await
            .unwrap();

        let claims = patient.claim_batch("w", 2).await.unwrap();
        let retries = |job: &Job| (job.max_attempts, job.backoff_base_s, job.backoff_max_s);
        assert_eq!(retries(claims[0].job()), retries(claims[1].job()));
        patient.ack_batch(&claims).await.unwrap();
    }
}

// Guarantees: RP17
pub(super) async fn a_requeue_with_retries_checks_its_time_filter_and_limit<H: Harness>(h: &H) {
    let queue = queue(&h.open().await);
    let mut dead = Vec::new();
    for error in ["404", "503", "503"] {
        dead.push(kill(&queue, "hook", EnqueueOpts::default(), error).await);
    }
    let is_outage = |job: &Job| job.last_error.as_deref() == Some("503");
    let error = error_of(
        queue
            .requeue_with_retries(is_outage, 9, Duration::ZERO)
            .await,
    );
    assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
    assert_eq!(list(&queue, JobState::Dead, 9).await, dead);

    let requeued = queue.requeue_with_retries(is_outage, 1, DAY).await;
    assert_eq!(requeued.unwrap().changed, 1);
    assert_eq!(list(&queue, JobState::Dead, 9).await, [dead[0], dead[2]]);
}

// Guarantees: RP17
pub(super) async fn a_requeue_with_retries_extends_a_shorter_expiry<H: Harness>(h: &H) {
    let queue = queue(&h.open().await);
    let opts = EnqueueOpts::default;
    for (sent_with, expected_s) in [
        (opts().expires(HOUR), Some(7200)),
        (opts().expires(DAY), Some(86_400)),
        (opts(), None),
    ] {
        kill(&queue, "hook", sent_with, "503").await;
        let requeued = queue.requeue_with_retries(|_| true, 9, 2 * HOUR).await;
        assert_eq!(requeued.unwrap().changed, 1);
        let claim = queue.claim_one("w").await.unwrap().unwrap();
        let job = claim.job();
        assert_eq!(job.expires_at.map(|at| at - job.created_at), expected_s);
        assert!(claim.ack().await.unwrap());
    }
}

/// Three versions of a price are dead. Version 1 is requeued, so version 2 is skipped. Version 1 then
/// finishes and frees the key before the requeue reaches version 3.
// Guarantees: RP18
pub(super) async fn repeated_bulk_requeues_deliver_a_keys_jobs_in_order<H: Harness>(h: &H) {
    let queue = queue(&h.open().await).typed::<i64>();
    for version in 1..=3 {
        let job = queue.job(&version).unique("price", OnConflict::RunAgain);
        job.send().await.unwrap();
        let claim = queue.claim_one("w").await.unwrap().unwrap();
        assert!(claim.fail(None).await.unwrap());
        if version == 2 {
            // These dead jobs put version 3 on a later page of the requeue.
            queue.each(&[0; 500]).expires(MINUTE).send().await.unwrap();
            h.advance(120);
            queue.sweep_expired().await.unwrap();
        }
    }
    let delivered = Mutex::new(Vec::<i64>::new());
    let deliver = async || {
        if let Some(claim) = queue.claim_one("w").await.unwrap() {
            let version = claim.job().payload_as().unwrap();
            assert!(claim.ack().await.unwrap());
            delivered.lock().unwrap().push(version);
        }
    };
    let is_price = |job: &Job| {
        if job.payload == b"3" {
            block_on(deliver());
        }
        job.unique_key.is_some()
    };
    let requeue = || queue.requeue_accepting_risks(is_price, u64::MAX, None);
    let _ = requeue().await.unwrap();
    assert_eq!(*delivered.lock().unwrap(), [1], "the key was freed midway");
    for _ in 0..2 {
        let _ = requeue().await.unwrap();
        deliver().await;
    }
    assert_eq!(*delivered.lock().unwrap(), [1, 2, 3]);
}

/// The application has sent the work of the key `again` a second time, with success.
// Guarantees: RP18
pub(super) async fn a_bulk_requeue_spares_a_job_whose_successor_is_done<H: Harness>(h: &H) {
    let queue = queue(&h.open().await).typed::<i64>();
    let policy = alkstore::Policy::default().keep_done(DAY);
    queue.set_policy(policy).await.unwrap();
    let mut ids = Vec::new();
    for (key, succeeds) in [
        ("once", true),
        ("once", false),
        ("once", false),
        ("again", false),
        ("again", true),
    ] {
        let job = queue.job(&1).unique(key, OnConflict::Keep);
        ids.push(job.send().await.unwrap().id);
        let claim = queue.claim_one("w").await.unwrap().unwrap();
        let ended = match succeeds {
            true => claim.ack().await,
            false => claim.fail(None).await,
        };
        assert!(ended.unwrap());
    }
    // Neither an earlier success nor an earlier job's requeue stands in for a dead job.
    for _ in 0..2 {
        let requeued = queue.requeue_accepting_risks(|_| true, u64::MAX, None);
        let requeued = requeued.await.unwrap();
        assert_eq!(requeued.changed, 1);
        let spared = requeued.spared.last().unwrap();
        let reason = serde_json::to_value(spared.reason).unwrap();
        assert_eq!((spared.id, reason), (ids[3], "superseded".into()));
        let claim = queue.claim_one("w").await.unwrap().unwrap();
        assert!(claim.ack().await.unwrap());
    }
    assert!(queue.requeue(ids[3]).await.unwrap().is_some());
}

/// The queue keeps no history, so nothing shows what became of the second job with the key `again`.
// Guarantees: RP18
pub(super) async fn a_bulk_requeue_spares_a_job_whose_key_was_used_again<H: Harness>(h: &H) {
    let queue = queue(&h.open().await).typed::<i64>();
    let mut ids = Vec::new();
    for (key, succeeds) in [
        ("once", false),
        ("again", false),
        ("again", true),
        ("again", false),
    ] {
        let job = queue.job(&1).unique(key, OnConflict::Keep);
        ids.push(job.send().await.unwrap().id);
        let claim = queue.claim_one("w").await.unwrap().unwrap();
        let ended = match succeeds {
            true => claim.ack().await,
            false => claim.fail(None).await,
        };
        assert!(ended.unwrap());
    }
    let expiring = queue.job(&1).unique("expired", OnConflict::Keep);
    expiring.expires(MINUTE).send().await.unwrap();
    h.advance(120);
    queue.sweep_expired().await.unwrap();

    let requeued = queue.requeue_where(|_| true, u64::MAX).await.unwrap();
    let spared = Vec::from_iter(requeued.spared.iter().map(|job| (job.id, job.reason)));
    // The key's last job mustn't overtake the first one while that waits for a decision.
    assert_eq!(
        spared,
        [
            (ids[1], SpareReason::KeyWasReused),
            (ids[3], SpareReason::KeyIsTaken)
        ]
    );
    assert_eq!(requeued.changed, 2);
    let accepted = queue.requeue_accepting_risks(|_| true, u64::MAX, None);
    assert_eq!(accepted.await.unwrap().changed, 1);
}

// Guarantees: SG16
pub(super) async fn a_bulk_requeue_spares_a_job_that_a_death_handler_has_seen<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = queue(&store).typed::<i64>();
    let id = queue.job(&1).send().await.unwrap();
    let worker = (store.worker("w", ()))
        .handle(queue.slots(1), async |_, _| {
            Err::<(), _>(Failure::permanent("503"))
        })
        .handle(queue.deaths(), async |_, _| Ok::<_, Failure>(()));
    let drained = Box::pin(worker.drain_now()).await.unwrap();
    assert_eq!((drained.dead, drained.done), (1, 1));

    let refused = queue.requeue_where(|_| true, u64::MAX).await.unwrap();
    let spared = Vec::from_iter(refused.spared.iter().map(|job| (job.id, job.reason)));
    assert_eq!(spared, [(id, SpareReason::DeathHandler)]);
    let accepted = queue.requeue_accepting_risks(|_| true, u64::MAX, None);
    assert_eq!(accepted.await.unwrap().changed, 1);
}

/// A schedule's ticks share a unique key, but each is different work.
// Guarantees: RP18
pub(super) async fn a_later_tick_does_not_stand_in_for_a_dead_one<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = queue(&store).typed::<i64>();
    let policy = alkstore::Policy::default().keep_done(DAY);
    queue.set_policy(policy).await.unwrap();
    let daily = queue.job(&1).every("daily", DAY).skip_while_live();
    daily.await.unwrap();
    let tick = async || {
        store.run_schedule("daily").await.unwrap();
        queue.claim_one("w").await.unwrap().unwrap()
    };
    assert!(tick().await.fail(None).await.unwrap());
    assert!(tick().await.ack().await.unwrap());
    let requeued = queue.requeue_where(|_| true, u64::MAX).await.unwrap();
    assert_eq!((requeued.changed, requeued.spared.len()), (1, 0));
}
