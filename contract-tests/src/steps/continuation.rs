//! Workflows that start over with `continue_with`.

use alkstore::EnqueueOutcome;
use alkstore::engine::{ClaimId, RunEnd, Workflows as _};

use super::*;
use crate::support::assert_eq_abridged;
use crate::transfer::records;

/// A continuation replaces the payload and clears the steps and attempts. The job keeps its id,
/// key, headers, expiry, signals and place in its group.
// Guarantees: WC7
pub(super) async fn a_continuation_updates_its_job_in_place<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(Policy::default().group_limit(1)).await;
    // These headers have the largest size allowed, which must not prevent a continuation.
    let note = "x".repeat((16 << 10) - r#"{"note":""}"#.len());
    let job = runs
        .queue
        .job(&1)
        .group("a")
        .expires(DAY)
        .header("note", &note);
    let id = job.unique(KEY, OnConflict::Keep).send().await.unwrap().id;
    let before = runs.job(id).await;
    runs.send_grouped(0).await;
    for cents in [10, 20, 30] {
        runs.pay(id, cents).await;
    }
    let queue = runs.queue.clone();
    let worker = runs.worker(async move |mut run, month, log| {
        let paid = run.receive(PAID, NOW).await?;
        if month == 1 {
            run.progress(&50)?;
            if run.claims == 1 {
                return fail("outage");
            }
            queue.pause().await?;
        }
        log.add(format!("{month} {paid:?}"));
        match month {
            1 | 2 => run.continue_with(&(month + 1)).await,
            _ => Ok(()),
        }
    });
    assert_failed(&runs.drain(&worker, MINUTE).await, &["outage"]);
    let job = runs.job(id).await;
    assert_eq!(
        (job.state, &*job.payload, job.attempts),
        (JobState::Pending, &b"2"[..], 0)
    );
    assert_eq!((job.last_error, job.progress), (None, None));
    assert_eq_abridged(
        (job.expires_at, job.headers.get("note")),
        (before.expires_at, Some(&*note)),
    );
    assert_eq!(runs.kinds(id).await, []);
    let replaced = runs
        .queue
        .job(&9)
        .unique(KEY, OnConflict::Replace)
        .send()
        .await
        .unwrap();
    assert_eq!((replaced.id, replaced.outcome), (id, EnqueueOutcome::Kept));

    let old_claim = ClaimId {
        queue: "runs",
        id,
        claims: 2,
    };
    for end in [
        RunEnd::Cancelled,
        RunEnd::Continue {
            payload: b"9",
            headers: "{}",
        },
    ] {
        assert!(!runs.store.engine().end_run(&old_claim, end).await.unwrap());
    }
    runs.queue.resume().await.unwrap();
    assert_eq!(runs.done(&worker, NOW).await, 2);
    assert_eq!(
        runs.log.all(),
        ["1 Some(10)", "2 Some(20)", "3 Some(30)", "0 None"]
    );
}

/// A continued workflow is still a member of its fan-in, and a pending cancellation stays pending.
/// A cancellation that the workflow has already received doesn't come back.
// Guarantees: WC7
pub(super) async fn a_continuation_keeps_its_fan_in_and_cancellation<H: Harness>(h: &H) {
    let runs = open(h).await;
    let follow_ups = runs.children();
    let sent = runs
        .queue
        .each(&[1])
        .then(follow_ups.job(&7))
        .send()
        .await
        .unwrap();
    let order = runs.queue.workflow(sent.members[0]);
    let worker = runs.worker(async move |mut run, round, _| {
        match round {
            1 => assert_eq!(order.request_cancel().await?, CancelOutcome::Requested),
            2 => assert!(run.sleep("pause", DAY).await.unwrap_err().is_cancelled()),
            _ => return run.sleep("pause", DAY).await,
        }
        run.continue_with(&(round + 1)).await
    });
    runs.done(&worker, HOUR).await;
    assert_eq!(runs.job(sent.members[0]).await.payload, b"3");
    assert!(follow_ups.claim_one("w").await.unwrap().is_none());
    runs.cancel(sent.members[0]).await;
    assert_eq!(runs.drain(&worker, NOW).await.cancelled, 1);
    assert_eq!(
        runs.store.fan_in(sent.id).await.unwrap().unwrap().cancelled,
        1
    );
    assert_eq!(runs.finish_child().await, 7);
}

/// A workflow can continue only once its children have finished. Their fan-ins don't accumulate.
// Guarantees: WC7
pub(super) async fn a_continuation_is_refused_while_children_are_live<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(1).await;
    let children = runs.children();
    let worker = runs.worker(async move |mut run, round, _| {
        run.join("ship", children.each(&[round]), NOW).await?;
        run.continue_with(&(round + 1)).await
    });
    let mut sizes = Vec::new();
    for round in 1..=3 {
        // The second attempt knows about the child only from the stored join.
        for _ in 0..2 {
            assert_failed(&runs.drain(&worker, NOW).await, &["live children"]);
            runs.clock.advance(10 * SECOND);
        }
        sizes.push(records(&runs.store).await.len());
        assert_eq!(runs.finish_child().await, round);
    }
    assert_eq!(sizes, [sizes[0]; 3]);
    assert!(runs.queue.cancel(id).await.unwrap());
    runs.assert_tidy(h).await;
}

/// Before the first continuation, a step's key has the form that stored workflows rely on. Each continuation
/// has its own key although the payload is the same, and keeps that key through a requeue.
// Guarantees: WC7
pub(super) async fn each_continuation_has_its_own_step_keys<H: Harness>(h: &H) {
    let runs = open(h).await;
    // The hashes below are those of a database without a salt, so copy one.
    let unsalted = super::keys::unsalted_reference(h).await;
    crate::transfer::copy(&unsalted.store, &runs.store).await;
    let id = runs.send(1).await;
    let worker = runs.worker(
        async |mut run, payload, log| match log.add(run.step_key("bill")) {
            1 => Err(Failure::permanent("outage")),
            _ => run.continue_with(&payload).await,
        },
    );
    for _ in 0..3 {
        assert_eq!(runs.drain(&worker, NOW).await.dead, 1);
        runs.requeue(id).await;
    }
    let hashes = ["e561677f926bdf2b", "be2b0fb3a252e07e", "be2b0eb3a252decb"];
    assert_eq!(
        runs.log.all(),
        [0, 0, 1, 1, 2].map(|round| format!("{id}-{}", hashes[round]))
    );
}
