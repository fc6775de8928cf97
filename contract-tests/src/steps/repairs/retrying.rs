//! Restarting a live workflow whose retries only replay a stored failure.

use super::*;
use crate::transfer::{assert_same, records};

const RETURNS_IT: i64 = 0;
const FAILS_OTHERWISE: i64 = 1;
const REFUNDS: i64 = 2;
const HIDES_A_FAILED_REFUND: i64 = 3;
const SLEEPS: i64 = 4;
const HAS_TRIES_LEFT: i64 = 5;
const FAILS_TO_REFUND: i64 = 6;

/// Fails at "pay out". The payload says what the handler does about that.
async fn pay_out(mut run: Attempt<()>, reaction: i64, log: Log) -> Result<(), Failure> {
    log.step(&run, "debit").await?;
    let retry = match reaction {
        HAS_TRIES_LEFT => HOURLY,
        _ => StepRetry::attempts(1),
    };
    let paid = run.try_step("pay out", retry, async || fail("503")).await?;
    match reaction {
        FAILS_OTHERWISE => fail("blocked")?,
        REFUNDS => drop(log.step(&run, "refund").await?),
        HIDES_A_FAILED_REFUND => drop(run.step("refund", async || fail("no reply")).await),
        FAILS_TO_REFUND => run.step("refund", async || fail("no reply")).await?,
        SLEEPS => run.sleep("pause", DAY).await?,
        _ => {}
    }
    paid
}

/// The grouped workflow has freed its place during the backoff.
// Guarantees: LR3
pub(in crate::steps) async fn a_restart_repairs_a_workflow_that_replays_a_stored_failure<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await.retrying_for_a_day();
    runs.set_policy(freeing_on_retry()).await;
    let deploy = |is_up| {
        runs.worker(async move |run, _, log| {
            log.step(&run, "debit").await?;
            let call = async || if is_up { Ok(()) } else { fail("503") };
            run.try_step("pay out", StepRetry::attempts(3), call)
                .await?
        })
    };
    let ids = [
        runs.send(0).await,
        runs.send_keyed(0).await,
        runs.send_grouped(0).await,
    ];
    runs.drain(&deploy(false), 5 * MINUTE).await;
    assert_eq!(runs.drain(&deploy(true), 20 * MINUTE).await.done, 0);
    for id in ids {
        let restart = runs.plan(id, "pay out".into()).await.unwrap();
        assert!(restart.only_retries());
        assert_eq!(runs.names(id).await, ["debit", "pay out"]);
        assert_eq!(restart.run().await.unwrap(), Ok(id));
        assert_eq!(runs.names(id).await, ["debit"]);
        assert_eq!(runs.done(&deploy(true), NOW).await, 1);
    }
    assert_eq!(runs.log.all(), ["debit"; 3]);
    runs.set_policy(Policy::default()).await;
    runs.assert_tidy(h).await;
}

// Guarantees: LR3, RP4
pub(in crate::steps) async fn a_retrying_workflow_restarts_from_a_failed_wait<H: Harness>(h: &H) {
    let runs = open(h).await;
    let children = runs.children();
    let worker = runs.worker(async move |mut run, kind, _| {
        let is_paid = match kind {
            0 => run.receive(PAID, MINUTE).await?.is_some(),
            1 => run.join("paid", children.each(&[7]), MINUTE).await?.done == 1,
            _ => run.call::<()>("paid", children.job(&7), DAY).await?.is_ok(),
        };
        if is_paid { Ok(()) } else { fail("unpaid") }
    });
    let ids = runs.queue.each(&[0, 1, 2]).send().await.unwrap();
    assert_eq!(runs.drain(&worker, MINUTE).await.retried, 2);
    let refusal = RestartError::LiveChildren("paid".into());
    assert_eq!(runs.restart(ids[1], "paid").await, Err(refusal));
    runs.children().cancel_where(|_| true).run().await.unwrap();
    assert_eq!(runs.drain(&worker, NOW).await.retried, 1);

    for &id in &ids {
        let restart = runs.plan(id, "paid".into()).await.unwrap();
        assert!(!restart.only_retries());
        assert_eq!(restart.run().await.unwrap(), Ok(id));
    }
    assert_eq!(runs.drain(&worker, NOW).await.snoozed, 3);
    runs.pay(ids[0], 5).await;
    runs.finish_child().await;
    runs.finish_child().await;
    assert_eq!(runs.done(&worker, NOW).await, 3);
    runs.assert_tidy(h).await;
}

// Guarantees: LR3, RP4
pub(in crate::steps) async fn other_live_workflows_cannot_be_restarted<H: Harness>(h: &H) {
    let runs = open(h).await;
    let worker = runs.worker(pay_out);
    let assert_refused = async |id, from: &str| {
        let refusal = runs.plan(id, from.into()).await.err();
        assert_eq!(refusal, Some(RestartError::NotDead), "job {id}, {from}");
    };
    let id = runs.send(RETURNS_IT).await;
    runs.drain(&worker, NOW).await;
    assert_refused(id, "debit").await;
    runs.clock.advance(MINUTE);
    let claim = runs.claim_only(id).await;
    assert_refused(id, "pay out").await;
    assert!(claim.snooze(60).await.unwrap());
    assert_refused(id, "pay out").await;

    for (reaction, from) in [
        (REFUNDS, "pay out"),
        (REFUNDS, "refund"),
        (FAILS_TO_REFUND, "pay out"),
        (HIDES_A_FAILED_REFUND, "pay out"),
        (SLEEPS, "pay out"),
        (SLEEPS, "pause"),
        (HAS_TRIES_LEFT, "pay out"),
    ] {
        let id = runs.send(reaction).await;
        runs.drain(&worker, NOW).await;
        assert_refused(id, from).await;
    }
}

/// The handler ignores the error of a refund that may have taken effect. In the last case, the
/// child's error names a step of the same name.
// Guarantees: LR3
pub(in crate::steps) async fn a_failed_wait_cannot_be_restarted_once_a_later_step_has_begun<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await.retrying_for_a_day();
    let children = runs.children();
    let worker = runs.worker(async move |mut run, kind, log| {
        log.step(&run, "debit").await?;
        let error: Failure = match kind {
            0 => format!("{:?}", run.receive(PAID, MINUTE).await?).into(),
            1 => format!("{:?}", run.join("paid", children.each(&[7]), DAY).await?).into(),
            _ => {
                let called = run.call::<()>("paid", children.job(&7), DAY).await?;
                called.unwrap_err().into()
            }
        };
        run.step("refund", async || fail("no reply")).await.ok();
        Err(error)
    });
    for (kind, child_error) in [(0, ""), (1, "503"), (2, "503"), (2, "step \"refund\": 503")] {
        let id = runs.send(kind).await;
        runs.drain(&worker, NOW).await;
        if let Some(child) = runs.children().claim_one("w").await.unwrap() {
            assert!(child.fail(Some(child_error)).await.unwrap());
        } else {
            runs.clock.advance(MINUTE);
        }
        // The first attempt stores the failure, and the second replays it.
        for _ in 0..2 {
            assert_eq!(runs.drain(&worker, NOW).await.retried, 1);
            let refusal = runs.plan(id, "paid".into()).await.err();
            assert_eq!(refusal, Some(RestartError::NotDead), "{kind} {child_error}");
            runs.end_delay(id).await;
        }
        assert!(runs.queue.cancel(id).await.unwrap());
    }
}

/// The last attempt fails before its first step, so only the error history shows the refund.
// Guarantees: LR3
pub(in crate::steps) async fn a_live_restart_must_be_confirmed_if_a_later_step_may_have_run<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await;
    let id = runs.send(HIDES_A_FAILED_REFUND).await;
    runs.drain(&runs.worker(pay_out), NOW).await;
    runs.end_delay(id).await;
    runs.drain(&runs.worker(async |_, _, _| fail("no settings")), NOW)
        .await;

    let step = "pay out".to_owned();
    let refusal = RestartError::Unconfirmed(alkstore::RestartRisk::UnsavedStep { step });
    assert_eq!(runs.restart(id, "pay out").await, Err(refusal));
    let restart = runs.plan(id, "pay out".into()).await.unwrap();
    assert_eq!(restart.accept_risks().run().await.unwrap(), Ok(id));
}

/// The plan stays outdated after that attempt has failed, and after the job has died.
// Guarantees: LR3
pub(in crate::steps) async fn a_claim_outdates_the_plan_for_a_retrying_workflow<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(RETURNS_IT).await;
    runs.drain(&runs.worker(pay_out), NOW).await;
    let plan = async || runs.plan(id, "pay out".into()).await.unwrap();
    let [while_claimed, after_failure, after_death] = [plan().await, plan().await, plan().await];
    let assert_refused = async |restart: alkstore::Restart<H::Engine>| {
        let before = records(&runs.store).await;
        assert_eq!(restart.run().await.unwrap(), Err(RestartError::NotDead));
        assert_same(&records(&runs.store).await, &before);
    };
    runs.clock.advance(MINUTE);
    let claim = runs.claim_only(id).await;
    assert_refused(while_claimed).await;
    assert!(claim.retry("503", None).await.unwrap());
    assert_refused(after_failure).await;
    runs.clock.advance(MINUTE);
    runs.kill_next().await;
    assert_refused(after_death).await;
}

// Guarantees: LR3, RP16
pub(in crate::steps) async fn a_live_restart_knows_whether_it_only_retries<H: Harness>(h: &H) {
    let runs = open(h).await;
    let worker = runs.worker(pay_out);
    let only_retries = async |id| {
        runs.drain(&worker, NOW).await;
        let restart = runs.plan(id, "pay out".into()).await.unwrap();
        restart.only_retries()
    };
    assert!(!only_retries(runs.send(FAILS_OTHERWISE).await).await);

    // The outage may outlast a repair.
    let id = runs.send(RETURNS_IT).await;
    assert!(only_retries(id).await);
    runs.restart(id, "pay out").await.unwrap();
    assert!(only_retries(id).await);
    runs.cancel(id).await;
    assert!(!only_retries(id).await);

    // A parent is still waiting for a live child, unless that child has died before.
    let (parents, queue) = (runs.children(), runs.queue.clone());
    let parent = (runs.store.worker("w", ())).handle(parents.slots(1), async move |mut run, _| {
        Ok(run.call::<()>("pay", queue.job(&RETURNS_IT), DAY).await??)
    });
    for has_died in [false, true] {
        parents.job(&0).send().await.unwrap();
        runs.drain(&parent, NOW).await;
        let pending = runs.listed(JobState::Pending).await;
        let child = pending.into_iter().max().unwrap();
        if has_died {
            runs.kill_next().await;
            runs.requeue(child).await;
        }
        assert_eq!(only_retries(child).await, !has_died);
    }
}

// Guarantees: LR3
pub(in crate::steps) async fn a_live_child_needs_a_review_once_nothing_waits_for_it<H: Harness>(
    h: &H,
) {
    let runs = open(h).await.retrying_for_a_day();
    let worker = runs.worker(pay_out);
    let only_retries = async |id| {
        runs.drain(&worker, NOW).await;
        let restart = runs.plan(id, "pay out".into()).await.unwrap();
        restart.only_retries()
    };
    let (parents, queue) = (runs.children(), runs.queue.clone());
    let sent = queue.each(&[RETURNS_IT]).then(parents.job(&0));
    let sent = sent.send().await.unwrap();
    assert!(only_retries(sent.members[0]).await);
    assert!(parents.cancel(sent.id).await.unwrap());
    assert!(!only_retries(sent.members[0]).await);

    let parent = (runs.store.worker("w", ())).handle(parents.slots(1), async move |mut run, _| {
        let _paid = run
            .call::<()>("pay", queue.job(&RETURNS_IT), MINUTE)
            .await?;
        run.sleep("invoice", MINUTE).await
    });
    for fate in ["completes", "is deleted", "expires", "times out"] {
        let id = parents.job(&0).expires(HOUR).send().await.unwrap();
        runs.drain(&parent, NOW).await;
        let pending = runs.listed(JobState::Pending).await;
        let child = pending.into_iter().max().unwrap();
        assert!(only_retries(child).await, "before the parent {fate}");
        match fate {
            "completes" => assert_eq!(runs.drain(&parent, 5 * MINUTE).await.done, 1),
            "is deleted" => assert!(parents.cancel(id).await.unwrap()),
            "expires" => {
                runs.clock.advance(2 * HOUR);
                parents.sweep_expired().await.unwrap();
            }
            _ => assert_eq!(runs.drain(&parent, MINUTE).await.snoozed, 1),
        }
        assert!(!only_retries(child).await, "after the parent {fate}");
    }
}
