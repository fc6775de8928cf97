//! Claims that prefetch jobs beyond the worker's free slots.

use alkstore::engine::{BoundedClaim, ClaimRequest, Queues as _};
use alkstore::{HOUR, JobState, Policy, QueueOpts};

use crate::Harness;

fn claim(queue: &str, free_slots: Option<i64>) -> BoundedClaim<'_> {
    let mut claim = BoundedClaim::from(ClaimRequest {
        queue,
        worker: "w",
        limit: 20,
    });
    claim.free_slots = free_slots;
    claim
}

/// A claim ends before the first last attempt that has no free slot, however it finds its jobs.
/// That job stays untouched, no later job overtakes it, and other claims are not affected.
// Guarantees: H5
pub(super) async fn a_claim_stops_before_a_last_attempt_without_a_slot<H: Harness>(h: &H) {
    let store = h.open().await;
    for kind in [
        "plain",
        "priorities",
        "expiring",
        "limited",
        "grouped",
        "partly grouped",
    ] {
        let queue = store
            .queue(kind, QueueOpts::default())
            .unwrap()
            .typed::<i64>();
        if kind == "limited" {
            queue.set_policy(Policy::default().limit(50)).await.unwrap();
        }
        let mut ids = Vec::new();
        for (n, attempts) in (0..).zip([2, 2, 1, 1, 1, 2, 1, 2, 2, 2, 1, 1]) {
            let group = n.to_string();
            let job = queue.job(&n).max_attempts(attempts);
            let job = match kind {
                "priorities" => job.priority(-n / 3),
                "expiring" => job.expires(HOUR),
                "grouped" => job.group(&group),
                "partly grouped" if n % 3 == 0 => job.priority(-n).group(&group),
                "partly grouped" => job.priority(-n),
                _ => job,
            };
            ids.push(job.send().await.unwrap());
        }
        // Free slots, maximum bytes, and the expected jobs. The first ten payloads have one byte.
        let rows = [
            (Some(0), None, 0..2),
            (Some(0), None, 2..2),
            (Some(2), None, 2..4),
            (Some(1), Some(99), 4..6),
            (Some(1), Some(2), 6..8),
            (Some(1), None, 8..10),
            (None, Some(99), 10..12),
        ];
        let claims = rows.each_ref().map(|(free_slots, max_bytes, _)| {
            let mut claim = claim(kind, *free_slots);
            claim.max_bytes = *max_bytes;
            claim
        });
        let claimed = store.engine().claim_bounded(&claims).await.unwrap();
        let got = claimed
            .iter()
            .map(|jobs| Vec::from_iter(jobs.iter().map(|job| job.id)));
        assert_eq!(
            Vec::from_iter(got),
            rows.map(|(.., range)| &ids[range]),
            "the bounded claims got the wrong jobs ({kind})"
        );
        assert!(
            claimed.concat().iter().all(|job| job.claims == 1),
            "a job was claimed twice ({kind})"
        );
    }
}

/// The final retry of a job is a last attempt too. A release uses no attempt.
// Guarantees: H5
pub(super) async fn a_final_retry_needs_a_free_slot<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = store
        .queue("work", QueueOpts::default())
        .unwrap()
        .typed::<i64>();
    let released = queue
        .job(&0)
        .max_attempts(2)
        .priority(1)
        .send()
        .await
        .unwrap();
    let retried = queue.job(&1).max_attempts(2).send().await.unwrap();
    let first = queue.claim_one("w").await.unwrap().unwrap();
    let second = queue.claim_one("w").await.unwrap().unwrap();
    assert!(first.release().await.unwrap());
    assert!(second.retry("failed", Some(0)).await.unwrap());

    let claims = [claim("work", Some(0))];
    let claimed = store.engine().claim_bounded(&claims).await.unwrap();
    assert_eq!(
        Vec::from_iter(claimed[0].iter().map(|job| job.id)),
        [released]
    );
    let job = queue.get_job(retried).await.unwrap().unwrap();
    assert_eq!((job.state, job.claims), (JobState::Pending, 1));
}
