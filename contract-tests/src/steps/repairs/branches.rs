//! Restarting a workflow whose branches have failed.

use alkstore::RestartRisk;

use super::*;

const ONCE: StepRetry = StepRetry::attempts(1);

/// "debit" is stored after the failure, so a restart from the failure keeps no step that the refund could have undone.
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
    assert_eq!(runs.names(id).await, ["pay out", "debit", "refund"]);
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
    assert_eq!(runs.restart(id, "a").await, Err(RestartError::NotDead));
    runs.drain(&deploy(false), HOUR).await;
    assert!(!runs.plan(id, "a".into()).await.unwrap().only_retries());
}
