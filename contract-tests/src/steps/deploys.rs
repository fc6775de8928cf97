//! Cancellations that meet a new version of the handler.

use super::*;

/// Once a wait is stored as cancelled, a handler that no longer reaches it can't carry on.
// Guarantees: WC5
pub(super) async fn changing_a_cancelled_wait_does_not_undo_the_cancellation<H: Harness>(h: &H) {
    let runs = open(h).await;
    let before = runs.worker(async |mut run, _, log| {
        log.step(&run, "charge").await?;
        run.sleep("pause", DAY).await.unwrap_err();
        run.sleep("clean up", MINUTE).await
    });
    let after = runs.worker(async |mut run, payload, log| {
        log.step(&run, "charge").await?;
        match payload {
            0 => run.sleep("renamed", NOW).await,
            1 => log.step(&run, "ship").await.map(drop),
            2 => run.continue_with(&3).await,
            _ => Ok(()),
        }
    });
    for payload in 0..4 {
        let id = runs.send(payload).await;
        runs.done(&before, NOW).await;
        runs.cancel(id).await;
        runs.done(&before, NOW).await;

        let drained = runs.drain(&after, HOUR).await;
        assert_failed(&drained, &[r#"stored step "pause""#]);
        assert!(runs.queue.cancel(id).await.unwrap(), "{payload}");
    }
    assert_eq!(runs.log.all(), ["charge"; 4]);
}

// Guarantees: WC5
pub(super) async fn a_guarded_removal_does_not_block_the_clean_up<H: Harness>(h: &H) {
    let runs = open(h).await;
    let version = |has_survey: bool| {
        runs.worker(async move |mut run, _, log| {
            log.step(&run, "charge").await?;
            let mut slept = Ok(());
            if has_survey || run.will_replay("survey").await? {
                log.step(&run, "survey").await?;
                slept = run.sleep("answers", DAY).await;
            }
            if slept.is_ok() {
                slept = run.sleep("release", DAY).await;
            }
            log.step(&run, "refund").await?;
            slept
        })
    };
    let id = runs.send(1).await;
    runs.done(&version(true), NOW).await;
    runs.cancel(id).await;
    assert_eq!(runs.drain(&version(false), NOW).await.cancelled, 1);
    assert_eq!(runs.log.all(), ["charge", "survey", "refund"]);
}
