//! Cancellations that meet a new version of the handler. None may be lost or skip its clean-up.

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
        assert_eq!((drained.done, drained.dead), (0, 1), "{payload}");
        assert!(drained.failures[0].error.contains("cancelled at \"pause\""));
    }
    assert_eq!(runs.log.all(), ["charge"; 4]);
}

/// A wait that is added before a completed step has no clean-up for that step, so it fails and
/// leaves the request pending. A renamed wait is cancelled as usual, and so is a wait that follows
/// a removed step.
// Guarantees: WC5
pub(super) async fn an_added_wait_does_not_skip_the_clean_up<H: Harness>(h: &H) {
    let runs = open(h).await;
    let version = |added: Option<&'static str>, charges: bool, wait: &'static str| {
        runs.worker(async move |mut run, _, log| {
            if let Some(added) = added {
                run.sleep(added, MINUTE).await?;
            }
            if charges {
                log.step(&run, "charge").await?;
            }
            let slept = run.sleep(wait, DAY).await;
            log.step(&run, "refund").await?;
            slept
        })
    };
    let start_and_cancel = async || {
        let id = runs.send(1).await;
        runs.done(&version(None, true, "pause"), NOW).await;
        runs.cancel(id).await;
        id
    };

    let id = start_and_cancel().await;
    let added = version(Some("cooling off"), true, "pause");
    let drained = runs.drain(&added, HOUR).await;
    assert_eq!((drained.cancelled, drained.dead), (0, 1));
    assert!(drained.failures[0].error.contains("\"charge\""));
    runs.queue.requeue(id).await.unwrap().unwrap();
    let reverted = version(None, true, "pause");
    assert_eq!(runs.drain(&reverted, NOW).await.cancelled, 1);

    for harmless in [
        version(None, true, "renamed"),
        version(None, false, "pause"),
    ] {
        start_and_cancel().await;
        assert_eq!(runs.drain(&harmless, NOW).await.cancelled, 1);
    }
    assert_eq!(runs.log.all(), ["charge", "refund"].repeat(3));
}
