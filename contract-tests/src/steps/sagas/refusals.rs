//! What happens to a workflow whose handler doesn't match its stored steps.

use alkstore::JobError;
use alkstore::worker::Outcome;
use tokio::sync::Notify;
use tokio::time::sleep;
use tracing::Level;

use super::strict::CHARGED;
use super::*;
use crate::support::capture_logs;

const RENAMED: Script = &[Owe("refund"), Do("charge v2")];

// Guarantees: DP3
pub(in crate::steps) async fn a_refusal_uses_no_attempt_and_is_reported_once<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.start(ORDER).await;
    runs.end_delay(id).await;
    let (runs, logs) = capture_logs(async move {
        // The queue allows three attempts.
        for _ in 0..5 {
            let drained = runs.play(RENAMED, 365 * DAY).await;
            assert_eq!((drained.dead, drained.cancelled), (0, 0));
            let error = errors(&drained)[0];
            for part in [JobError::REFUSED_CHANGE, "a deploy", "outside a step"] {
                assert!(error.contains(part), "{error}");
            }
        }
        runs
    })
    .await;
    let lines = logs.lines(Level::ERROR, "a workflow waits for a deploy");
    assert_eq!(lines.len(), 1, "{lines:?}");
    let job = runs.job(id).await;
    assert_eq!((job.attempts, job.errors.len()), (0, 1));
    assert_eq!(runs.done(&runs.deploy(ORDER), 10 * MINUTE).await, 1);
    assert_eq!(runs.log.all(), SHIPPED);
}

// Guarantees: DP3
pub(in crate::steps) async fn a_refusal_is_retried_after_five_seconds_to_ten_minutes<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    let id = runs.start(ORDER).await;
    runs.end_delay(id).await;
    for delay in [5, 5, 10, 20, 40, 80, 160, 320, 600, 600] {
        assert_eq!(runs.play(RENAMED, NOW).await.retried, 1);
        runs.clock.advance((delay - 1) * SECOND);
        assert_eq!(runs.play(RENAMED, NOW).await.retried, 0, "{delay}");
        runs.clock.advance(SECOND);
    }
}

// Guarantees: DP3
pub(in crate::steps) async fn middleware_cannot_override_a_refusal<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.start(CHARGED).await;
    for outcome in [Outcome::Done, Outcome::Fail { error: "no".into() }] {
        runs.end_delay(id).await;
        let worker = runs.deploy(&[Do("charge v2")]).around(move |_, attempt| {
            let outcome = outcome.clone();
            async move { attempt.await.or(Ok(outcome)) }
        });
        assert_failed(&runs.drain(&worker, NOW).await, &[JobError::REFUSED_CHANGE]);
    }
    assert_eq!(runs.done(&runs.deploy(CHARGED), MINUTE).await, 1);
    assert_eq!(runs.log.all(), ["charge", "ship"]);
}

// Guarantees: DP3
pub(in crate::steps) async fn a_request_rolls_back_a_refused_saga<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.start(ORDER).await;
    assert_eq!(runs.play(RENAMED, 2 * DAY).await.dead, 0);
    runs.queue.workflow(id).request_cancel().await.unwrap();
    runs.play(RENAMED, NOW).await;
    assert_eq!(runs.log.all(), UNDONE);
}

/// Such a handler may be older than the steps, and would repeat its effects after each refusal.
// Guarantees: DP1
pub(in crate::steps) async fn a_handler_without_steps_is_never_refused<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.start(CHARGED).await;
    assert_eq!(runs.done(&runs.deploy(&[]), DAY).await, 1);
    runs.assert_all_tidy(h).await;
}

// Guarantees: DP4
pub(in crate::steps) async fn a_changed_type_or_kind_is_refused<H: Harness>(h: &H) {
    let runs = open(h).await;
    let text = async || Ok("paid".to_owned());
    let (log, undo) = (runs.log.clone(), runs.undo());
    let changes = [
        runs.strict_worker(async move |run| run.step("charge", text).await.map(drop)),
        runs.strict_worker(async move |run| {
            run.try_step("charge", StepRetry::attempts(1), text)
                .await
                .map(drop)
        }),
        runs.strict_worker(async move |run| {
            let body = async |_: &mut Tx<H::Engine>| text().await;
            run.step_tx("charge", body).await.map(drop)
        }),
        runs.strict_worker(async move |mut run| run.sleep("charge", DAY).await),
        runs.strict_worker(async move |run| {
            log.step(&run, "charge").await?;
            run.add_compensation("wait", undo.job(&String::new())).await
        }),
    ];
    let id = runs.start(CHARGED).await;
    for changed in &changes {
        runs.end_delay(id).await;
        assert_failed(&runs.drain(changed, NOW).await, &[JobError::REFUSED_CHANGE]);
    }
    assert_eq!(runs.done(&runs.deploy(CHARGED), MINUTE).await, 1);
    assert_eq!(runs.log.all(), ["charge", "ship"]);
}

/// Returns a worker whose first branch runs "quote", and then lets the second run `dependent`.
fn chained<E: Engine>(runs: &Runs<E>, dependent: &'static str) -> Worker<E, ()> {
    runs.worker(async move |run, _, log| {
        let quoted = Notify::new();
        let quote = async {
            log.step(&run, "quote").await?;
            quoted.notify_one();
            Ok(())
        };
        let after_quote = async {
            quoted.notified().await;
            log.step(&run, dependent).await
        };
        let slow = async {
            sleep(SECOND / 30).await;
            log.step(&run, "audit").await
        };
        run.all((quote, after_quote, slow)).await.map(drop)
    })
}

// Guarantees: DP7
pub(in crate::steps) async fn the_check_does_not_wait_for_a_branch_without_stored_steps<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await;
    runs.start(&[Do("audit"), Fail]).await;
    assert_eq!(runs.done(&chained(&runs, "charge"), MINUTE).await, 1);
    assert_eq!(runs.log.all(), ["audit", "quote", "charge"]);
}

/// "quote" is the new name of "price".
// Guarantees: DP7
pub(in crate::steps) async fn a_stored_step_that_waits_for_a_new_one_is_refused<H: Harness>(h: &H) {
    // The check waits for the length of a lease, in real time.
    let short = QueueOpts::default().lease(2 * SECOND);
    let runs = open(h).await.with_opts(short);
    let id = runs.start(&[Do("price"), Do("charge"), Fail]).await;
    runs.end_delay(id).await;
    assert_failed(
        &runs.drain(&chained(&runs, "charge"), NOW).await,
        &[JobError::REFUSED_CHANGE, "wait for each other"],
    );
    assert_eq!(runs.log.all(), ["price", "charge"]);
}

/// The old code has carried on after the failure. A plain step would return it, and roll the saga back.
// Guarantees: DP4
pub(in crate::steps) async fn a_try_steps_stored_failure_is_refused_as_a_plain_step<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    let old = runs.worker(async |mut run, _, _| {
        let sms = run.try_step("sms", StepRetry::attempts(1), async || fail("no number"));
        sms.await?.unwrap_err();
        run.sleep("wait", DAY).await
    });
    let id = runs.send(0).await;
    runs.drain(&old, NOW).await;
    let in_tx = runs.strict_worker(async |run| insert::<H>(&run, "sms").await);
    for changed in [runs.deploy_strict(&[Do("sms")]), in_tx] {
        runs.end_delay(id).await;
        let drained = runs.drain(&changed, NOW).await;
        assert_failed(&drained, &[JobError::REFUSED_CHANGE, "`try_step`"]);
    }
    assert_eq!(runs.done(&old, MINUTE).await, 1);
}

/// After a partial fix, the job's error must describe the remaining problem.
// Guarantees: DP3
pub(in crate::steps) async fn a_refusal_with_another_cause_is_stored_too<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.start(CHARGED).await;
    let deploys: [(Script, &str); 4] = [
        (&[Do("first")], "first"),
        (&[Do("second")], "second"),
        (&[Do("third")], "third"),
        (&[Do("fourth")], "third"),
    ];
    for (script, stored) in deploys {
        runs.end_delay(id).await;
        runs.play(script, NOW).await;
        let error = runs.job(id).await.last_error.unwrap();
        assert!(error.contains(stored), "{error}");
    }
}
