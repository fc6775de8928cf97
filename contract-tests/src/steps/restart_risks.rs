//! Restarts that could repeat or lose a payment.

use alkstore::{Restart, RestartError};

use super::*;

async fn plan<E: Engine>(runs: &Runs<E>, id: i64, from: &str) -> Restart<E> {
    runs.queue
        .workflow(id)
        .plan_restart(from)
        .await
        .unwrap()
        .unwrap()
}

/// Returns the names of the risks' variants.
fn risks<E: Engine>(restart: &Restart<E>) -> Vec<String> {
    let name = |risk| format!("{risk:?}").split(' ').next().unwrap().to_owned();
    restart.risks().iter().map(name).collect()
}

/// Checks that the restart has this one risk, and runs only once it is accepted.
async fn assert_needs_acceptance<E: Engine>(runs: &Runs<E>, id: i64, from: &str, risk: &str) {
    let restart = plan(runs, id, from).await;
    assert_eq!(risks(&restart), [risk]);
    let refusal = RestartError::Unconfirmed(restart.risks()[0].clone());
    assert_eq!(restart.run().await.unwrap(), Err(refusal));
    let restart = plan(runs, id, from).await;
    restart.accept_risks().run().await.unwrap().unwrap();
}

// Guarantees: RP12
pub(super) async fn a_restart_lists_steps_that_may_have_been_undone<H: Harness>(h: &H) {
    let runs = open(h).await;
    let worker = runs.worker(async |run, refund, log| {
        log.step(&run, "debit").await?;
        let paid = run.try_step("pay out", StepRetry::attempts(1), async || fail("closed"));
        let error = paid.await?.unwrap_err();
        match refund {
            1 => drop(log.step(&run, "refund").await?),
            2 => run.step("refund", async || fail("no reply")).await?,
            3 => {
                let refunded = run.step("refund", async || fail("no reply")).await;
                refunded.map_err(|_| "could not refund")?;
            }
            _ => {}
        }
        Err(Failure::permanent(error))
    });
    let ids = runs.queue.each(&[0, 1, 2, 3]).send().await.unwrap();
    runs.drain(&worker, HOUR).await;
    assert_eq!(risks(&plan(&runs, ids[0], "pay out").await), [""; 0]);
    for (id, from, risk) in [
        (ids[2], "pay out", "UnsavedStep"),
        (ids[3], "pay out", "UnsavedStep"),
        (ids[1], "debit", "ReusedKeys"),
    ] {
        assert_needs_acceptance(&runs, id, from, risk).await;
    }
}

// Guarantees: RP12
pub(super) async fn a_restart_lists_a_child_that_was_requeued<H: Harness>(h: &H) {
    let runs = open(h).await;
    let children = runs.children();
    let worker = runs.worker(async move |mut run, _, _| {
        let paid = run.call::<()>("pay out", children.job(&1), HOUR).await?;
        paid.map_err(Failure::permanent)
    });
    let id = runs.send(0).await;
    runs.drain(&worker, NOW).await;
    let child = runs.children().claim_one("w").await.unwrap().unwrap();
    let dead = child.id;
    assert!(child.fail(None).await.unwrap());
    runs.drain(&worker, NOW).await;
    runs.children().requeue(dead).await.unwrap().unwrap();
    runs.finish_child().await;
    assert_needs_acceptance(&runs, id, "pay out", "RequeuedChild").await;
}

// Guarantees: RP3
pub(super) async fn a_restart_can_discard_the_unconsumed_signals_it_has_shown<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(0).await;
    let worker = runs.worker(async |mut run, _, log| {
        log.add(format!("{:?}", run.receive(PAID, DAY).await?));
        fail("wrong amount").map_err(Failure::permanent)
    });
    for _ in 0..2 {
        runs.pay(id, 999).await;
    }
    runs.drain(&worker, NOW).await;
    let restart = plan(&runs, id, "paid").await;
    assert_eq!(restart.unconsumed_signals().len(), 1);
    runs.pay(id, 250).await;
    let restart = restart.discard_signals().discard_unconsumed_signals();
    restart.run().await.unwrap().unwrap();
    runs.drain(&worker, NOW).await;
    assert_eq!(runs.log.all(), ["Some(999)", "Some(250)"]);
}
