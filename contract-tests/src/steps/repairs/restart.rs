//! Restarting a dead workflow from a step.

use alkstore::RestartRisk;

use super::*;
use crate::transfer::{assert_same, records};

/// Forgotten steps run again with the same keys, a sleep starts over, and a stored failure is
/// forgotten too.
// Guarantees: RP2
pub(in crate::steps) async fn a_restart_repeats_a_step_and_all_later_ones<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send_keyed(1).await;
    let worker = runs.worker(async |mut run, _, log| {
        log.step(&run, "reserve").await?;
        let charges = run
            .step("charge", async || Ok(log.add(run.step_key("charge"))))
            .await?;
        run.sleep("pause", HOUR).await?;
        let book = async || if charges == 1 { die() } else { Ok(()) };
        run.try_step("book", HOURLY, book).await?
    });
    assert_eq!(runs.drain(&worker, HOUR).await.dead, 1);
    let dead = runs.job(id).await;
    let steps = runs.store.steps(&dead).await.unwrap();
    let order = runs.queue.workflow_by_key(KEY);
    let plan = order.plan_restart("charge").await.unwrap().unwrap();
    assert_eq!((plan.job(), plan.steps()), (&dead, &steps[1..]));
    assert_eq!(order.steps().await.unwrap(), steps);

    let new_id = plan.run().await.unwrap().unwrap();
    let job = runs.current(id).await;
    assert_eq!(
        (job.id, job.unique_key, job.errors),
        (new_id, dead.unique_key, dead.errors)
    );
    assert_eq!(order.steps().await.unwrap(), steps[..1]);
    assert_eq!(runs.done(&worker, HOUR - SECOND).await, 0);
    assert_eq!(runs.done(&worker, SECOND).await, 1);
    let log = runs.log.all();
    assert_eq!(log, ["reserve", &log[1], &log[1]]);
    runs.assert_tidy(h).await;
}

/// Returned signals go ahead of the unconsumed ones. A wait that timed out returns nothing.
// Guarantees: RP3
pub(in crate::steps) async fn a_restart_returns_or_discards_consumed_signals<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(1).await;
    for cents in 1..=4 {
        runs.pay(id, cents).await;
    }
    let sent_at = runs.now().await;
    runs.clock.advance(MINUTE);
    let worker = runs.worker(async |mut run, _, log| {
        let mut paid = Vec::new();
        for _ in 0..3 {
            paid.extend(run.receive(PAID, NOW).await?);
        }
        run.signal::<()>("shipped", NOW).await?;
        run.step("report", async || Ok(log.add(format!("{paid:?}"))))
            .await?;
        die()
    });
    runs.drain(&worker, MINUTE).await;
    assert_eq!(
        runs.restart(id, "paid").await,
        Err(RestartError::AmbiguousStep)
    );
    let from_second = async || runs.plan(id, 2.into()).await.unwrap();
    from_second().await.run().await.unwrap().unwrap();
    let signals = runs.store.signals(&runs.current(id).await).await.unwrap();
    let signals = signals
        .iter()
        .map(|signal| (&*signal.value, signal.sent_at - sent_at));
    assert_eq!(
        Vec::from_iter(signals),
        [(&b"2"[..], 60), (b"3", 60), (b"4", 0)]
    );
    let order = runs.queue.workflow(id);
    assert_eq!(order.cancel_requested_at().await.unwrap(), None);
    assert_eq!(
        order.signal_untyped("paid", &5).await.unwrap(),
        runs.pay(id, 6).await
    );
    runs.drain(&worker, NOW).await;

    from_second()
        .await
        .discard_signals()
        .run()
        .await
        .unwrap()
        .unwrap();
    runs.drain(&worker, NOW).await;
    assert_eq!(runs.log.all(), ["[1, 2, 3]", "[1, 2, 3]", "[1, 4, 5]"]);
    assert_eq!(runs.queue.purge_dead(|_| true, 1).await.unwrap().changed, 1);
    runs.assert_tidy(h).await;
}

async fn charge_and_die(run: Attempt<()>, _: i64, log: Log) -> Result<(), Failure> {
    log.step(&run, "charge").await?;
    run.step("ship", async || die()).await
}

// Guarantees: RP4
pub(in crate::steps) async fn a_refused_restart_changes_nothing<H: Harness>(h: &H) {
    let runs = open(h).await;
    let worker = runs.worker(charge_and_die);
    let id = runs.send_keyed(1).await;
    runs.drain(&worker, NOW).await;
    let holder = runs.send_keyed(2).await;
    let before = records(&runs.store).await;
    for step in ["ship".into(), "".into(), "\0".into(), 0.into(), 2.into()] {
        assert_eq!(
            runs.plan(id, step).await.err(),
            Some(RestartError::UnknownStep)
        );
    }
    for id in [holder, i64::MAX] {
        assert_eq!(runs.restart(id, "charge").await, Err(RestartError::NotDead));
    }
    assert_eq!(
        runs.restart(id, "charge").await,
        Err(RestartError::KeyIsTaken)
    );
    assert_same(&records(&runs.store).await, &before);

    // A plan is outdated by a requeue, even if the workflow has died again.
    assert!(runs.queue.cancel(holder).await.unwrap());
    let plan = async || runs.plan(id, "charge".into()).await.unwrap();
    let outdated = [plan().await, plan().await];
    let new_id = runs.requeue(id).await;
    for plan in outdated {
        assert_eq!(plan.run().await.unwrap(), Err(RestartError::NotDead));
        assert_eq!(runs.names(new_id).await, ["charge"]);
        runs.drain(&worker, NOW).await;
    }
    let [first, second] = [plan().await, plan().await];
    let (first, second) = futures::join!(first.run(), second.run());
    assert_ne!(first.unwrap().is_ok(), second.unwrap().is_ok());
}

/// Unlike a requeue, a restart never gives up its key to unblock a held group.
// Guarantees: RP2
pub(in crate::steps) async fn a_restart_keeps_its_place_in_a_held_group<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.set_policy(Policy::default().group_limit(1).hold_on_dead())
        .await;
    let job = || runs.queue.job(&1).group("a").unique(KEY, OnConflict::Keep);
    let id = job().send().await.unwrap().id;
    runs.drain(&runs.worker(charge_and_die), NOW).await;
    let holder = job().send().await.unwrap().id;
    assert_eq!(
        runs.restart(id, "charge").await,
        Err(RestartError::KeyIsTaken)
    );
    assert!(runs.queue.cancel(holder).await.unwrap());
    let next = runs.queue.job(&2).group("a").send().await.unwrap();
    let new_id = runs.restart(id, "charge").await.unwrap();
    assert_eq!(runs.kinds(id).await, []);
    runs.ack_only(new_id).await;
    runs.ack_only(next).await;
}

/// The expiry and the wait's timeout both start over.
// Guarantees: RP2
pub(in crate::steps) async fn a_restart_revives_a_workflow_that_expired_in_a_wait<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    let worker = runs.suspending_worker();
    let id = runs.queue.job(&2).expires(HOUR).send().await.unwrap();
    runs.drain(&worker, 2 * DAY).await;
    let new_id = runs.restart(id, "paid").await.unwrap();
    runs.assert_suspended(&[]).await;
    assert_eq!(runs.done(&worker, MINUTE).await, 0);
    runs.assert_suspended(&[new_id]).await;
    runs.pay(id, 5).await;
    assert_eq!(runs.done(&worker, NOW).await, 1);
    runs.assert_tidy(h).await;
}

/// A child also counts as live if it was requeued, even after the restart was planned.
// Guarantees: RP4
pub(in crate::steps) async fn a_restart_waits_for_the_children_of_forgotten_joins<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    let children = runs.children();
    let worker = runs.worker(async move |mut run, _, log| {
        let round = log.step(&run, "pack").await?;
        run.join("ship", children.each(&[7]), MINUTE).await?;
        log.step(&run, "report").await?;
        if round == 1 { die() } else { Ok(()) }
    });
    let id = runs.send(1).await;
    runs.drain(&worker, MINUTE).await;
    let refused = Err(RestartError::LiveChildren("ship".into()));
    for step in ["pack", "ship"] {
        assert_eq!(runs.restart(id, step).await, refused);
    }
    runs.restart(id, "report").await.unwrap();
    runs.drain(&worker, NOW).await;

    let child = runs.children().claim_one("w").await.unwrap().unwrap();
    let child_id = child.id;
    assert!(child.fail(None).await.unwrap());
    let plan = runs.plan(id, "pack".into()).await.unwrap();
    let fan_in = plan.steps()[1].fan_in.unwrap();
    runs.children().requeue(child_id).await.unwrap().unwrap();
    assert_eq!(plan.run().await.unwrap(), refused);
    runs.finish_child().await;

    let step = "ship".into();
    runs.restart_despite(id, "pack", RestartRisk::ReusedKeys { step })
        .await;
    assert_eq!(runs.store.fan_in(fan_in).await.unwrap(), None);
    assert_eq!(runs.done(&worker, NOW).await, 0);
    assert_eq!(runs.finish_child().await, 7);
    assert_eq!(runs.done(&worker, NOW).await, 1);
    runs.assert_tidy(h).await;
}

/// A restart can't move a cancellation to an earlier wait, or undo it. The clean-up itself can be
/// restarted, even if the request was repeated.
// Guarantees: RP4
pub(in crate::steps) async fn a_restart_preserves_a_cancellation<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(1).await;
    let worker = runs.worker(async |mut run, _, log| {
        run.sleep("early", NOW).await?;
        if log.step(&run, "charge").await? == 1 {
            return die();
        }
        let cancelled = run.sleep("late", DAY).await;
        run.sleep("settle", NOW).await?;
        if log.step(&run, "refund").await? == 1 {
            return die();
        }
        cancelled
    });
    runs.drain(&worker, NOW).await;
    let order = runs.queue.workflow(id);
    let plan = runs.plan(id, "early".into()).await.unwrap();
    runs.cancel(id).await;
    assert_eq!(
        order.cancel_requested_at().await.unwrap(),
        Some(runs.now().await)
    );
    assert_eq!(
        plan.run().await.unwrap(),
        Err(RestartError::Cancelling("early".into()))
    );
    runs.restart(id, "charge").await.unwrap();
    assert_eq!(runs.drain(&worker, NOW).await.dead, 1);

    assert_eq!(order.cancel_requested_at().await.unwrap(), None);
    for step in ["early", "late"] {
        assert_eq!(
            runs.restart(id, step).await,
            Err(RestartError::Cancelling("late".into()))
        );
    }
    runs.cancel(id).await;
    runs.restart(id, "settle").await.unwrap();
    assert_eq!(runs.drain(&worker, NOW).await.cancelled, 1);
    runs.assert_tidy(h).await;
}

/// Restarting from "pay out" would spend a debit that has been refunded.
// Guarantees: RP4
pub(in crate::steps) async fn a_restart_does_not_silently_forget_a_compensation<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(1).await;
    let worker = runs.worker(async |run, _, log| {
        log.step(&run, "debit").await?;
        let paid = run.try_step("pay out", HOURLY, async || die()).await?;
        log.step(&run, "refund").await?;
        paid.map_err(Failure::permanent)
    });
    runs.drain(&worker, NOW).await;
    assert_eq!(
        runs.restart(id, "pay out").await,
        Err(RestartError::Unconfirmed(RestartRisk::Compensation {
            step: "pay out".into()
        }))
    );
    let step = "pay out".into();
    runs.restart_despite(id, "debit", RestartRisk::ReusedKeys { step })
        .await;
    runs.drain(&worker, NOW).await;
    let plan = runs.plan(id, "pay out".into()).await.unwrap();
    plan.accept_risks().run().await.unwrap().unwrap();
    assert_eq!(runs.names(runs.current(id).await.id).await, ["debit"]);
}

/// A child must not run both as a requeue and as a replacement, or be forgotten by a clean-up.
// Guarantees: RP2, RP4
pub(in crate::steps) async fn a_restart_accounts_for_finished_children<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(1).await;
    let children = runs.children();
    let worker = runs.worker(async move |mut run, _, _| {
        run.join("pay", children.each(&[7]), DAY).await?;
        die()
    });
    runs.drain(&worker, NOW).await;
    let child = runs.children().claim_one("w").await.unwrap().unwrap();
    let child_id = child.id;
    assert!(child.fail(None).await.unwrap());
    runs.drain(&worker, NOW).await;
    let risk = RestartRisk::DeadChild {
        step: "pay".into(),
        job: child_id,
    };
    assert_eq!(
        runs.restart(id, "pay").await,
        Err(RestartError::Unconfirmed(risk))
    );
    assert_eq!(
        runs.children()
            .purge_dead(|_| true, 9)
            .await
            .unwrap()
            .changed,
        1
    );
    let risk = RestartRisk::RequeuedChild {
        step: "pay".into(),
        job: child_id,
    };
    runs.restart_despite(id, "pay", risk).await;

    runs.drain(&worker, NOW).await;
    runs.finish_child().await;
    runs.drain(&worker, NOW).await;
    runs.cancel(id).await;
    assert_eq!(
        runs.restart(id, "pay").await,
        Err(RestartError::Cancelling("pay".into()))
    );
}

// Guarantees: RP4
pub(in crate::steps) async fn a_restart_warns_of_compensations_for_waits<H: Harness>(h: &H) {
    let runs = open(h).await;
    let ids = runs.queue.each(&[0, 1, 2]).send().await.unwrap();
    let children = runs.children();
    let worker = runs.worker(async move |mut run, payload, log| {
        log.step(&run, "debit").await?;
        match payload {
            0 => drop(run.receive(PAID, NOW).await?),
            1 => drop(run.join("paid", children.each(&[7]), DAY).await?),
            _ => {
                let _: Result<i64, _> = run.call("paid", children.job(&7), DAY).await?;
            }
        }
        log.step(&run, "refund").await?;
        die()
    });
    runs.drain(&worker, NOW).await;
    runs.children().cancel_where(|_| true).run().await.unwrap();
    runs.drain(&worker, NOW).await;
    for id in ids {
        let plan = runs.plan(id, "paid".into()).await.unwrap();
        assert_eq!(
            plan.risks(),
            [RestartRisk::Compensation {
                step: "paid".into()
            }]
        );
    }
}
