//! Warnings about a worker's setup. The core tests those that take minutes or days, on paused time.

use tracing::Level;

use super::*;
use crate::support::capture_logs;

// Guarantees: K20
pub(super) async fn retry_options_that_only_the_worker_has_cause_one_warning<H: Harness>(h: &H) {
    let store = h.open().await;
    let handle = |name, opts| store.queue(name, opts).unwrap().typed::<i64>();
    let patient = || QueueOpts::default().max_attempts(9);
    let senders = [
        handle("wrong", QueueOpts::default()),
        handle("right", patient()),
    ];
    let (finished, mut jobs) = tokio::sync::mpsc::unbounded_channel();
    let mut worker = store.worker("w", finished);
    for name in ["wrong", "right"] {
        let source = handle(name, patient()).slots(1);
        worker = worker.handle(source, async |attempt, _| Ok(attempt.state.send(())?));
    }
    let stop = StopToken::new();
    let running = tokio::spawn(capture_logs(Box::pin(worker.run(stop.clone()))));
    // Jobs only count once they are certainly younger than the worker, in whole seconds.
    put(&senders[1], [0]).await;
    jobs.recv().await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    for sender in senders.iter().cycle().take(16) {
        put(sender, [0]).await;
        jobs.recv().await;
    }
    stop.cancel();
    let (summary, logs) = running.await.unwrap();
    summary.unwrap();

    let warnings = logs.lines(Level::WARN, "retry options");
    assert!(
        matches!(&warnings[..], [only] if only.contains("wrong")),
        "{warnings:?}"
    );
}
