//! The policy `free_group_on_retry`. A job that has freed its place in its group is called *parked*.

use alkstore::engine::Workflows as _;
use alkstore::worker::Outcome;
use alkstore::{EnqueueOutcome, Error, Record, StopToken};

use super::*;
use crate::transfer::{copy, records};

impl<E: Engine> Runs<E> {
    /// Fails the only claimable job with a backoff of a minute, and asserts that it is parked.
    async fn park(&self, id: i64) {
        self.retry_only(id, "503", 60).await;
        assert_eq!(self.job(id).await.state, JobState::Waiting);
    }
}

/// Asserts that the policy can be neither set nor imported, and returns the error of `set_policy`.
async fn refusal_of<H: Harness>(h: &H, policy: Policy) -> Error {
    let runs = Runs::of(h.open().await, &h.clock());
    let refusal = error_of(runs.queue.set_policy(policy).await);
    let import = runs.store.import("test").await.unwrap();
    let queue = "runs".into();
    let error = error_of(import.write(&[Record::Policy { queue, policy }]).await);
    assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
    assert_eq!(runs.queue.policy().await.unwrap(), Policy::default());
    refusal
}

// Guarantees: LR1
pub(super) async fn failing_jobs_do_not_hold_up_their_tenant<H: Harness>(h: &H) {
    let runs = open(h).await.retrying_for_a_day();
    let fair = Policy::default().group_limit(3).free_group_on_wait();
    runs.set_policy(fair.free_group_on_retry()).await;
    let broken = runs.queue.each(&[0; 3]).group("a").send().await.unwrap();
    runs.queue.each(&[1; 20]).group("a").send().await.unwrap();
    let worker = runs.worker(async |_, address, _| match address {
        0 => fail("503"),
        _ => Ok(()),
    });
    let drained = runs.drain(&worker, NOW).await;
    assert_eq!((drained.retried, drained.done), (3, 20));

    runs.drain(&worker, 10 * MINUTE).await;
    for id in broken {
        let job = runs.job(id).await;
        assert_eq!((job.state, job.attempts), (JobState::Waiting, job.claims));
        assert!(job.attempts > 3, "{job:?}");
        assert_eq!(job.last_error.as_deref(), Some("503"));
    }
    let recovered = runs.worker(async |_, _, _| Ok(()));
    assert_eq!(runs.done(&recovered, 2 * HOUR).await, 3);
    runs.set_policy(Policy::default()).await;
    runs.assert_tidy(h).await;
}

/// A backoff, a snooze and a delay between tries each end when they are due, or by `run_now`.
// Guarantees: LR1, RP1
pub(super) async fn a_parked_job_rejoins_the_back_of_its_group<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(freeing_on_retry()).await;
    let handler = async |run: Attempt<()>, kind| {
        let retry = StepRetry::attempts(3).backoff(10 * SECOND);
        match kind {
            0 => fail("503")?,
            1 => run.step("call", async || fail("503")).await?,
            2 => run.try_step("call", retry, async || fail("503")).await??,
            _ => {}
        }
        Ok(Outcome::Snooze(10 * SECOND))
    };
    let worker = (runs.store.worker("w", ())).handle(runs.queue.slots(1), handler);
    for (kind, is_run_now) in (0..4).flat_map(|kind| [(kind, false), (kind, true)]) {
        let id = runs.send_grouped(kind).await;
        runs.drain(&worker, SECOND).await;
        assert_eq!(runs.listed(JobState::Waiting).await, [id], "{kind}");
        let running = runs.claim_only(runs.send_grouped(9).await).await;
        let earlier = runs.send_grouped(9).await;
        runs.clock.advance(SECOND);
        if is_run_now {
            runs.end_delay(id).await;
        } else {
            runs.clock.advance(10 * SECOND);
        }
        runs.claim_all(&[]).await;
        runs.clock.advance(SECOND);
        let later = runs.send_grouped(9).await;
        assert!(running.ack().await.unwrap());
        for next in [earlier, id, later] {
            runs.ack_only(next).await;
        }
    }
    runs.set_policy(Policy::default()).await;
    runs.assert_tidy(h).await;
}

// Guarantees: LR1
pub(super) async fn only_a_grouped_job_with_a_delay_is_parked<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(freeing_on_retry()).await;
    for (delay_s, snoozes) in [(0, false), (0, true), (1, false), (1, true)] {
        let (id, next) = (runs.send_grouped(0).await, runs.send_grouped(1).await);
        // From now on, a job that rejoins the group goes behind `next`.
        runs.clock.advance(SECOND);
        if snoozes {
            assert!(runs.claim_only(id).await.snooze(delay_s).await.unwrap());
        } else {
            runs.retry_only(id, "503", delay_s).await;
        }
        for expected in if delay_s == 0 { [id, next] } else { [next, id] } {
            runs.ack_only(expected).await;
            runs.clock.advance(SECOND);
        }
    }
    let ungrouped = runs.send(0).await;
    runs.retry_only(ungrouped, "503", 60).await;
    assert_eq!(runs.job(ungrouped).await.state, JobState::Pending);
}

// Guarantees: LR1
pub(super) async fn a_shutdown_or_an_expired_lease_parks_no_job<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(freeing_on_retry()).await;
    let (id, next) = (runs.send_grouped(0).await, runs.send_grouped(1).await);
    let stop = StopToken::new();
    let shutdown = stop.clone();
    let worker = runs.worker(async move |run, _, _| {
        shutdown.cancel();
        run.cancel.cancelled().await;
        fail("interrupted")
    });
    let summary = within(h, Box::pin(worker.grace(NOW).run(stop))).await;
    assert_eq!(summary.unwrap().released, 1);

    let _crashed = runs.claim_only(id).await;
    runs.clock.advance(2 * MINUTE);
    runs.ack_only(id).await;
    runs.ack_only(next).await;
}

// Guarantees: LR1
pub(super) async fn free_group_on_retry_does_not_apply_to_waits<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(freeing_on_retry()).await;
    let children = runs.children();
    let worker = runs.worker(async move |mut run, kind, _| match kind {
        0 => run.sleep("pause", HOUR).await,
        1 => run.receive(PAID, HOUR).await.map(drop),
        2 => run.join("ship", children.each(&[1]), HOUR).await.map(drop),
        _ => Ok(()),
    });
    for kind in 0..3 {
        runs.queue.each(&[kind, 9]).group("a").send().await.unwrap();
        assert_eq!(runs.done(&worker, MINUTE).await, 0, "{kind}");
        assert_eq!(runs.done(&worker, HOUR).await, 2, "{kind}");
    }
}

/// The policy is set before the consumer first starts, and again afterwards.
// Guarantees: LR1, KC1
pub(super) async fn free_group_on_retry_does_not_reorder_keyed_events<H: Harness>(h: &H) {
    let runs = open(h).await;
    let events = runs.store.stream("stream").unwrap().typed::<i64>();
    let by_key = events.by_key(runs.queue.slots(1));
    let worker =
        (runs.store.worker("w", ())).handle(by_key, async |run, kind| match (kind, run.claims) {
            (0, 1) => fail("503"),
            (1, 1) => run.try_step("call", HOURLY, async || fail("503")).await?,
            _ => Ok(()),
        });
    for kind in [0, 1, 0] {
        runs.set_policy(freeing_on_retry()).await;
        events.each(&[kind, 9]).send().await.unwrap();
        assert_eq!(runs.drain(&worker, NOW).await.done, 0);
        assert_eq!(runs.done(&worker, HOUR).await, 2);
        let ordered = Policy::default().group_limit(1).hold_on_dead();
        assert_eq!(runs.queue.policy().await.unwrap(), ordered);
    }
}

// Guarantees: LR1
pub(super) async fn a_job_already_in_backoff_is_parked_at_its_next_failure<H: Harness>(h: &H) {
    let runs = open(h).await;
    // Neither another queue's policy nor another job's failure parks a job.
    let other = runs.store.queue("other", QueueOpts::default()).unwrap();
    other.set_policy(freeing_on_retry()).await.unwrap();
    runs.set_policy(Policy::default().group_limit(1)).await;
    let bystander = runs.queue.job(&2).group("b").send().await.unwrap();
    runs.retry_only(bystander, "503", 3600).await;
    let (id, next) = (runs.send_grouped(0).await, runs.send_grouped(1).await);
    runs.retry_only(id, "503", 60).await;
    runs.set_policy(freeing_on_retry()).await;
    runs.claim_all(&[]).await;
    runs.clock.advance(MINUTE);
    runs.park(id).await;
    assert_eq!(runs.job(bystander).await.state, JobState::Pending);
    runs.ack_only(next).await;
}

// Guarantees: LR1, Y1
pub(super) async fn a_parked_job_retries_on_time_after_its_policy_is_removed<H: Harness>(h: &H) {
    let runs = open(h).await;
    for policy in [Policy::default().group_limit(1), Policy::default()] {
        runs.set_policy(freeing_on_retry()).await;
        let id = runs.send_grouped(0).await;
        runs.park(id).await;
        runs.set_policy(policy).await;
        runs.clock.advance(MINUTE - SECOND);
        runs.claim_all(&[]).await;
        runs.clock.advance(SECOND);
        runs.retry_only(id, "503", 60).await;
        let job = runs.job(id).await;
        assert_eq!((job.state, job.attempts), (JobState::Pending, 2));
        runs.clock.advance(MINUTE);
        runs.ack_only(id).await;
    }
    runs.assert_tidy(h).await;
}

/// The replacement inherits neither the backoff nor the attempts, and needs room in the group.
// Guarantees: LR1, Q18
pub(super) async fn a_parked_unique_job_can_be_replaced<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(freeing_on_retry()).await;
    let send = async |payload: i64, rule| {
        let job = runs.queue.job(&payload).group("a").unique(KEY, rule);
        job.send().await.unwrap()
    };
    for rule in [OnConflict::Replace, OnConflict::RunAgain] {
        for is_group_full in [false, true] {
            let id = send(1, rule).await.id;
            runs.park(id).await;
            let mut running = None;
            if is_group_full {
                running = Some(runs.claim_only(runs.send_grouped(9).await).await);
            }
            assert_eq!(
                send(2, OnConflict::Keep).await.outcome,
                EnqueueOutcome::Kept
            );
            let replacement = send(3, rule).await;
            assert_eq!(replacement.outcome, EnqueueOutcome::Replaced);
            if let Some(running) = running {
                runs.claim_all(&[]).await;
                assert!(running.ack().await.unwrap());
            }
            let job = runs.job(replacement.id).await;
            assert_eq!((&*job.payload, job.attempts), (&b"3"[..], 0));
            assert_eq!(job.errors, []);
            runs.ack_only(job.id).await;
        }
    }
    runs.clock.advance(HOUR);
    runs.set_policy(Policy::default()).await;
    runs.assert_tidy(h).await;
}

// Guarantees: LR1, GR1
pub(super) async fn a_parked_job_obeys_its_groups_rate<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(freeing_on_retry().group_rate(1, MINUTE))
        .await;
    runs.queue.each(&[0, 1]).group("a").send().await.unwrap();
    let worker = runs.worker(async |run, payload, log| {
        log.add(payload);
        match (payload, run.attempts) {
            (0, 1) => fail("503"),
            _ => Ok(()),
        }
    });
    assert_eq!(runs.drain(&worker, NOW).await.retried, 1);
    for _ in 0..2 {
        assert_eq!(runs.done(&worker, MINUTE - SECOND).await, 0);
        assert_eq!(runs.done(&worker, SECOND).await, 1);
    }
    assert_eq!(runs.log.all(), ["0", "1", "0"]);
}

/// None of these frees a second place in the group.
// Guarantees: LR1
pub(super) async fn a_parked_job_can_expire_or_be_cancelled<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(freeing_on_retry()).await;
    for way in ["expiry", "cancel", "request"] {
        let job = runs.queue.job(&0).group("a").expires(10 * SECOND);
        let id = job.send().await.unwrap();
        runs.park(id).await;
        let running = runs.claim_only(runs.send_grouped(1).await).await;
        let next = runs.send_grouped(2).await;
        match way {
            "cancel" => assert!(runs.queue.cancel(id).await.unwrap()),
            "request" => assert_eq!(runs.cancel(id).await, CancelOutcome::Cancelled),
            _ => {
                runs.clock.advance(20 * SECOND);
                runs.claim_all(&[]).await;
                let dead = runs.job(id).await;
                assert_eq!((dead.state, dead.attempts), (JobState::Dead, 1));
                assert_eq!(dead.last_error.as_deref(), Some("expired"));
                assert_eq!(dead.errors[0].message, "503");
                assert_eq!(runs.queue.purge_dead(|_| true, 1).await.unwrap().changed, 1);
            }
        }
        runs.claim_all(&[]).await;
        assert!(running.ack().await.unwrap());
        runs.ack_only(next).await;
    }
    runs.clock.advance(HOUR);
    runs.set_policy(Policy::default()).await;
    runs.assert_tidy(h).await;
}

// Guarantees: LR1, Y13
pub(super) async fn parked_jobs_and_their_policy_survive_a_copy<H: Harness>(h: &H) {
    let source = open(h).await;
    source.set_policy(freeing_on_retry()).await;
    let id = source.send_grouped(0).await;
    source.park(id).await;
    let next = source.send_grouped(1).await;
    let exported = records(&source.store).await;
    let json = serde_json::to_string(&exported).unwrap();
    assert_eq!(
        serde_json::from_str::<Vec<Record>>(&json).unwrap(),
        exported
    );

    let (other, clock) = (H::new().await, &source.clock);
    let target = Runs::of(other.open_with_stopped_clock(clock).await, clock);
    copy(&source.store, &target.store).await;
    assert_eq!(target.queue.policy().await.unwrap(), freeing_on_retry());
    assert_eq!(target.job(id).await, source.job(id).await);
    target.ack_only(next).await;
    target.claim_all(&[]).await;
    clock.advance(MINUTE);
    target.park(id).await;
}

// Guarantees: LR1
pub(super) async fn free_group_on_retry_is_refused_where_it_would_defeat_another_option<
    H: Harness,
>(
    h: &H,
) {
    let without_limit = Policy::default().free_group_on_retry();
    for policy in [
        without_limit,
        freeing_on_retry().hold_on_dead(),
        freeing_on_retry().resume_priority(1),
    ] {
        let error = refusal_of(h, policy).await;
        assert!(matches!(error, Error::InvalidArgument { .. }), "{error}");
        assert!(error.to_string().contains("free_group_on_retry"), "{error}");
    }
}

// Guarantees: LR1
pub(super) async fn an_engine_without_long_retries_refuses_the_policy<H: Harness>(h: &H) {
    if h.open().await.engine().has_runs() {
        return;
    }
    let error = format!("{:#}", refusal_of(h, freeing_on_retry()).await);
    assert!(error.contains("has_runs"), "{error}");
    assert!(!h.has(crate::Extension::Runs));
}
