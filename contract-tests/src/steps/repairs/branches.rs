//! Restarting a workflow whose branches have failed.

use alkstore::RestartRisk;

use super::*;

const ONCE: StepRetry = StepRetry::attempts(1);

/// "debit" runs after the failure, and the refund may have undone it.
// Guarantees: CS8
pub(in crate::steps) async fn a_restart_knows_that_a_sibling_may_have_been_undone<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    let id = runs.send(0).await;
    let worker = runs.worker(async |run, _, log| {
        let paid = run
            .all((
                log.failing(&run, "pay out", ONCE),
                log.slow_step(&run, "debit"),
            ))
            .await;
        log.step(&run, "refund").await?;
        paid.map(drop).map_err(Failure::permanent)
    });
    runs.drain(&worker, NOW).await;
    assert_eq!(runs.names(id).await, ["debit", "pay out", "refund"]);
    for from in ["pay out", "debit", "refund"] {
        let risk = RestartRisk::Compensation {
            step: "pay out".into(),
        };
        assert_eq!(
            runs.restart(id, from).await,
            Err(RestartError::Unconfirmed(risk))
        );
    }
}

/// The workflow is live or dead. A fallback isn't a sibling, because it may have undone something.
// Guarantees: CS8, LR3, RP16
pub(in crate::steps) async fn one_restart_retries_all_the_branches_that_failed_last<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    let deploy = |is_up| {
        runs.worker(async move |run, has_fallback, log| {
            let call = async |name: &str| {
                let body = async || if is_up { Ok(()) } else { fail("503") };
                run.try_step(name, StepRetry::attempts(2), body).await?
            };
            let second = async {
                let called = call("b").await;
                if has_fallback == 1 {
                    call("fallback").await.and(called)
                } else {
                    called
                }
            };
            run.all((call("a"), second, log.slow_step(&run, "debit")))
                .await
                .map(drop)
        })
    };
    for time in [5 * SECOND, HOUR] {
        let id = runs.send(0).await;
        runs.drain(&deploy(false), time).await;
        assert_eq!(runs.names(id).await, ["debit", "a", "b"]);
        let restart = runs.plan(id, "a".into()).await.unwrap();
        assert!(restart.only_retries(), "{:?}", restart.risks());
        restart.run().await.unwrap().unwrap();
        assert_eq!(runs.done(&deploy(true), NOW).await, 1);
    }
    assert_eq!(runs.log.all(), ["debit"; 2]);

    let id = runs.send(1).await;
    runs.drain(&deploy(false), 5 * SECOND).await;
    assert_eq!(runs.restart(id, "b").await, Err(RestartError::NotDead));
    runs.drain(&deploy(false), HOUR).await;
    assert!(!runs.plan(id, "b".into()).await.unwrap().only_retries());
}

/// The plain step outlasts the outage, after its sibling has given up.
// Guarantees: CS8, CS10
pub(in crate::steps) async fn a_restart_repeats_no_branch_that_has_recovered<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(0).await;
    let worker = runs.worker(async |run, _, log| {
        let call = |name, failures| {
            if log.add(name) > failures {
                Ok(())
            } else {
                fail("503")
            }
        };
        let hotel = async {
            run.try_step("hotel", ONCE, async || call("hotel", 1))
                .await?
        };
        let flight = run.step("flight", async || call("flight", 2));
        run.all((hotel, flight)).await.map(drop)
    });
    assert_eq!(runs.drain(&worker, HOUR).await.dead, 1);
    assert_eq!(runs.names(id).await, ["flight", "hotel"]);
    let restart = runs.plan(id, "hotel".into()).await.unwrap();
    assert!(restart.only_retries(), "{:?}", restart.risks());
    restart.run().await.unwrap().unwrap();
    assert_eq!(runs.done(&worker, NOW).await, 1);
    assert_eq!(
        runs.log.all(),
        ["hotel", "flight", "flight", "flight", "hotel"]
    );
}

// Guarantees: CS10
pub(in crate::steps) async fn each_branch_keeps_its_order_when_failures_move<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(0).await;
    let worker = runs.worker(async |mut run, _, log| {
        let branches = ["fail", "flop fallback", "one two"].map(async |names: &str| {
            for name in names.split(' ') {
                match name {
                    "fail" | "flop" => _ = log.failing(&run, name, ONCE).await,
                    _ => assert_eq!(run.step(name, async || Ok(name.to_owned())).await?, name),
                }
            }
            Ok(())
        });
        run.all_of(1, branches).await?;
        run.sleep("pause", HOUR).await
    });
    runs.done(&worker, NOW).await;
    assert_eq!(
        runs.names(id).await,
        ["one", "two", "flop", "fallback", "fail", "pause"]
    );
    assert_eq!(runs.done(&worker, HOUR).await, 1);
    assert_eq!(runs.log.all(), ["fail", "flop"]);
}
