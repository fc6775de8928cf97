//! Workflows that are sent with `RunAgain` and signalled in the same transaction.

use tracing::Level;

use super::*;
use crate::support::capture_logs;

/// A message arrives after the workflow's last wait. Only a rerun will pick it up.
// Guarantees: WC14
pub(super) async fn unconsumed_signals_cause_no_warning_if_a_rerun_follows<H: Harness>(h: &H) {
    let runs = open(h).await;
    for (rule, done, expected) in [
        (OnConflict::Keep, 1, [1, 0]),
        (OnConflict::RunAgain, 2, [0, 1]),
    ] {
        runs.send_keyed(0).await;
        let (store, queue) = (runs.store.clone(), runs.queue.clone());
        let worker = runs.worker(async move |run, payload, log| {
            log.step(&run, "read messages").await?;
            if payload == 0 {
                let mut tx = store.begin_tx().await?;
                queue.job(&1).unique(KEY, rule).send_tx(&mut tx).await?;
                let workflow = queue.workflow_by_key(KEY);
                let outcome = workflow.signal_tx(&mut tx, PAID, &1).await?;
                assert_eq!(outcome, SignalOutcome::Live);
                tx.commit().await?;
            } else {
                // The worker looks for the rerun just after the first job's ack, so the rerun must still be live then.
                tokio::time::sleep(std::time::Duration::from_millis(200)).await;
            }
            Ok(())
        });
        let (summary, logs) = capture_logs(until_idle(worker)).await;
        assert_eq!((summary.done, summary.unconsumed_signals), (done, 1));
        let count = |level| logs.lines(level, "unconsumed signals").len();
        assert_eq!([Level::WARN, Level::DEBUG].map(count), expected, "{rule:?}");
    }
}
