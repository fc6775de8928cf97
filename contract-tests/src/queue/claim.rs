use alkstore::engine::{BoundedClaim, ClaimId, ClaimRequest, Outcome, Queues, Scope, Settlement};
use alkstore::{EnqueueOpts, Error, JobState, QueueOpts};

use super::*;
use crate::Harness;
use crate::support::error_of;

/// Claims return jobs by descending priority, then by `run_at`, then by id.
// Guarantees: Q4
pub(super) async fn claims_are_in_order_of_priority_run_at_and_id<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    // (priority, run_at, expected position)
    let table = [
        (0, 500, 6),
        (0, 100, 4),
        (i64::MIN, 1, 9),
        (5, 900, 3),
        (0, 100, 5),
        (i64::MAX, 1000, 0),
        (-1, 50, 7),
        (5, 800, 1),
        (-1, 60, 8),
        (5, 800, 2),
    ];
    for batch in [1, 3, 100] {
        let mut expected = [0; 10];
        for (priority, run_at, position) in table {
            let opts = EnqueueOpts::default().priority(priority).run_at(run_at);
            expected[position] = put(&queue, opts).await;
        }
        let mut order = Vec::new();
        loop {
            let claims = queue.claim_batch("w", batch).await.unwrap();
            if claims.is_empty() {
                break;
            }
            order.extend(ids(&claims));
        }
        assert_eq!(order, expected, "in batches of {batch}");
    }
}

/// A claim returns the ready jobs, at most as many as its limit.
// Guarantees: Q4
pub(super) async fn a_claim_returns_at_most_its_limit<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let all = put_many(&queue, 12, EnqueueOpts::default()).await;
    assert_eq!(ids(&queue.claim_batch("w", 5).await.unwrap()), all[..5]);
    let left = jobs(&queue, &all[5..]).await;
    assert!(
        left.iter()
            .flatten()
            .all(|job| job.state == JobState::Pending && job.attempts == 0)
    );
    assert_eq!(ids(&queue.claim_batch("w", 1).await.unwrap()), all[5..6]);
    assert_eq!(
        ids(&queue.claim_batch("w", i64::MAX).await.unwrap()),
        all[6..]
    );
    assert_eq!(queue.claim_batch("w", 5).await.unwrap().len(), 0);
}

/// A claim with a limit below one returns nothing and changes nothing.
// Guarantees: E1, T5
pub(super) async fn a_limit_below_one_returns_nothing<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let id = put(&queue, EnqueueOpts::default()).await;
    let before = job(&queue, id).await;
    for n in [0, -1, i64::MIN] {
        assert_eq!(queue.claim_batch("w", n).await.unwrap().len(), 0, "n = {n}");
    }
    assert_eq!(job(&queue, id).await, before);
}

/// A worker may have any local name. An invalid one is refused before a job is claimed.
// Guarantees: N3
pub(super) async fn worker_names_are_local_names<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = with_opts(&store, QueueOpts::default().max_attempts(9));
    let id = put(&queue, EnqueueOpts::default()).await;
    for bad in ["", " \t\n", "a\0b", &"x".repeat(256), &"é".repeat(128)] {
        let one = error_of(queue.claim_one(bad).await);
        let batch = error_of(queue.claim_batch(bad, 0).await);
        for error in [one, batch] {
            assert!(
                matches!(&error, Error::InvalidName { name, .. } if name == bad),
                "{error:?}"
            );
        }
    }
    assert_eq!(job(&queue, id).await.attempts, 0);
    for good in [
        "__alkstore_worker",
        &"x".repeat(255),
        "🦀 'quoted' \"twice\"\n",
        " w ",
    ] {
        let claim = take(&queue, good).await;
        assert_eq!(claim.worker_id.as_deref(), Some(good));
        assert_eq!(job(&queue, id).await.worker_id.as_deref(), Some(good));
        assert!(claim.retry("again", Some(0)).await.unwrap());
    }
}

/// A priority may be any `i64`, and is stored and compared exactly.
// Guarantees: Q4
pub(super) async fn a_priority_may_be_any_integer<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let rising = [
        i64::MIN,
        i64::MIN + 1,
        -1 << 31,
        -1,
        0,
        1,
        1 << 31,
        (1 << 53) + 1,
        i64::MAX,
    ];
    let mut expected = Vec::new();
    for priority in rising {
        let id = put(&queue, EnqueueOpts::default().priority(priority)).await;
        assert_eq!(job(&queue, id).await.priority, priority);
        expected.insert(0, id);
    }
    assert_eq!(ids(&take_many(&queue, "w", rising.len()).await), expected);
}

/// Delayed, claimed, expired and dead jobs do not block a ready one, whatever their priority.
// Guarantees: Q4
pub(super) async fn jobs_that_are_not_ready_do_not_block_others<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = plain(&store);
    let urgent = EnqueueOpts::default().priority(100);
    put_many(&queue, 20, urgent.clone()).await;
    for claim in take_many(&queue, "w", 20).await {
        assert!(claim.fail(None).await.unwrap());
    }
    put_many(&queue, 20, urgent.clone()).await;
    take_many(&queue, "w", 20).await;
    put_many(&queue, 20, expiring(0).priority(100)).await;
    put_many(&queue, 20, urgent.delay(Duration::from_secs(7 * 86_400))).await;
    let ready = put_many(&queue, 5, EnqueueOpts::default().priority(-100)).await;
    assert_eq!(take(&queue, "w").await.id, ready[0]);
    assert_eq!(ids(&queue.claim_batch("w", 100).await.unwrap()), ready[1..]);
}

/// A claim never returns jobs of another queue, however similar the names are.
// Guarantees: Q4
pub(super) async fn a_claim_returns_jobs_of_its_own_queue_only<H: Harness>(h: &H) {
    let store = h.open().await;
    let names = ["work", "Work", "work ", "work%", "wor_", "wörk"];
    let mut enqueued = Vec::new();
    for name in names {
        let queue = store.queue(name, QueueOpts::default()).unwrap();
        enqueued.push(put(&queue, EnqueueOpts::default()).await);
    }
    for (name, id) in names.iter().zip(enqueued) {
        let queue = store.queue(name, QueueOpts::default()).unwrap();
        let claims = queue.claim_batch("w", 100).await.unwrap();
        assert_eq!(ids(&claims), [id], "queue {name:?}");
        assert_eq!(claims[0].queue, *name);
    }
}

/// The end of one job does not affect others that were claimed with it.
// Guarantees: Q9
pub(super) async fn jobs_claimed_together_end_independently<H: Harness>(h: &H) {
    let store = h.open().await;
    let queue = with_opts(&store, visible_after(60));
    let all = put_many(&queue, 5, EnqueueOpts::default()).await;
    let mut claims = take_many(&queue, "w", 5).await.into_iter();
    let mut next = || claims.next().unwrap();
    assert!(next().ack().await.unwrap());
    assert!(next().retry("later", Some(1)).await.unwrap());
    assert!(next().fail(Some("never")).await.unwrap());
    let (kept, dropped) = (next(), next());
    assert!(kept.heartbeat(500).await.unwrap());
    drop(dropped);

    let now = jobs(&queue, &all).await;
    let states: Vec<_> = now
        .iter()
        .map(|job| job.as_ref().map(|job| job.state))
        .collect();
    use JobState::{Dead, Pending, Processing};
    let expected = [
        None,
        Some(Pending),
        Some(Dead),
        Some(Processing),
        Some(Processing),
    ];
    assert_eq!(states, expected);
    h.advance(62);
    assert_eq!(
        ids(&queue.claim_batch("w", 100).await.unwrap()),
        [all[4], all[1]]
    );
    assert!(kept.ack().await.unwrap());
}

/// An engine gives each request of a call its own result, as if the requests had been made one
/// after another.
// Guarantees: Q4
pub(super) async fn an_engine_handles_many_requests_in_one_call<H: Harness>(h: &H) {
    let store = h.open().await;
    let (queue, other) = (
        plain(&store),
        store.queue("other", QueueOpts::default()).unwrap(),
    );
    let here = put_many(&queue, 4, EnqueueOpts::default()).await;
    let there = put_many(&other, 2, EnqueueOpts::default()).await;
    let request = |queue, worker, limit| ClaimRequest {
        queue,
        worker,
        limit,
    };
    let requests = [
        request("work", "a", 2),
        request("other", "b", 5),
        request("work", "c", 1),
        request("nothing", "d", 1),
        request("work", "e", 9),
        request("work", "f", 9),
    ];
    let claims = requests.map(BoundedClaim::from);
    let claimed = store.engine().claim_bounded(&claims).await.unwrap();
    let got: Vec<Vec<i64>> = claimed
        .iter()
        .map(|jobs| jobs.iter().map(|job| job.id).collect())
        .collect();
    assert_eq!(got, [&here[..2], &there, &here[2..3], &[], &here[3..], &[]]);
    for (jobs, request) in claimed.iter().zip(&requests) {
        assert!(
            jobs.iter()
                .all(|job| job.worker_id.as_deref() == Some(request.worker))
        );
    }

    let end = |queue, id, claims, outcome| {
        let mut end = Settlement::release(ClaimId { queue, id, claims });
        end.outcome = outcome;
        end
    };
    let ends = [
        end("work", here[0], 1, Outcome::Done),
        end("other", there[0], 1, Outcome::Dead { error: "broken" }),
        end("work", here[0], 1, Outcome::Dead { error: "once more" }),
        end("other", here[1], 1, Outcome::Done),
        end("work", here[1], 2, Outcome::Done),
        end(
            "work",
            here[1],
            1,
            Outcome::Retry {
                delay: 500,
                error: "later",
            },
        ),
        end("work", here[2], 1, Outcome::Done),
    ];
    let ended = store
        .engine()
        .settle_claims(Scope::AutoCommit, &ends)
        .await
        .unwrap();
    assert_eq!(ended[..], [true, true, false, false, false, true, true]);
    let left = jobs(&queue, &here).await.into_iter().flatten();
    let left: Vec<_> = left
        .map(|job| (job.id, job.state, job.last_error))
        .collect();
    let waiting = (here[1], JobState::Pending, Some("later".to_owned()));
    assert_eq!(left, [waiting, (here[3], JobState::Processing, None)]);
    assert_eq!(
        job(&other, there[0]).await.last_error.as_deref(),
        Some("broken")
    );

    assert_eq!(
        store.engine().claim_bounded(&[]).await.unwrap(),
        [[]; 0] as [[Job; 0]; 0]
    );
    let ended = store.engine().settle_claims(Scope::AutoCommit, &[]).await;
    assert!(ended.unwrap().is_empty());
    let ids = store.engine().enqueue_jobs(Scope::AutoCommit, &[]).await;
    assert!(ids.unwrap().is_empty());
}

/// A bounded claim ends with the job that reaches its bytes, however it finds its jobs, and bounds no other claim.
// Guarantees: H5
pub(super) async fn a_claim_stops_at_its_bytes<H: Harness>(h: &H) {
    let store = h.open().await;
    for kind in ["plain", "priorities", "expiring", "grouped"] {
        if kind == "grouped" && crate::Extension::Policies.skips(h) {
            continue;
        }
        let queue = store.queue(kind, QueueOpts::default()).unwrap();
        let (queue, mut ids) = (queue.typed::<i64>(), Vec::new());
        // Each payload has three bytes.
        for n in 100..110 {
            let (job, group) = (queue.job(&n), n.to_string());
            let job = match kind {
                "priorities" => job.priority(-n / 2),
                "expiring" => job.expires(alkstore::HOUR),
                "grouped" => job.group(&group),
                _ => job,
            };
            ids.push(job.send().await.unwrap());
        }
        let claims = [
            (9, Some(7)),
            (9, Some(1)),
            (1, Some(99)),
            (9, Some(6)),
            (9, None),
        ];
        let claims = claims.map(|(limit, max_bytes)| {
            let (queue, worker) = (kind, "w");
            let mut claim = BoundedClaim::from(ClaimRequest {
                queue,
                worker,
                limit,
            });
            claim.max_bytes = max_bytes;
            claim
        });
        let claimed = store.engine().claim_bounded(&claims).await.unwrap();
        let got = Vec::from_iter(
            claimed
                .iter()
                .map(|jobs| Vec::from_iter(jobs.iter().map(|job| job.id))),
        );
        assert_eq!(
            got,
            [&ids[..3], &ids[3..4], &ids[4..5], &ids[5..7], &ids[7..]],
            "the bounded claims got the wrong jobs ({kind})"
        );
        assert!(
            claimed.concat().iter().all(|job| job.claims == 1),
            "a job was claimed twice ({kind})"
        );
    }
}
