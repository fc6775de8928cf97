//! Warnings about a worker's setup. The core tests those that take minutes or days, on paused time.

use std::fmt::Debug;

use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use super::*;

/// Collects the fields of each warning.
#[derive(Clone, Default)]
struct Warnings(Arc<std::sync::Mutex<Vec<String>>>);

impl Subscriber for Warnings {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() == Level::WARN
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = String::new();
        event.record(&mut |_: &Field, value: &dyn Debug| line += &format!("{value:?} "));
        self.0.lock().unwrap().push(line);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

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
    let (warnings, stop) = (Warnings::default(), StopToken::new());
    // A subscriber only hears its own thread, so the worker gets a runtime with one.
    let running = tokio::task::spawn_blocking({
        let (warnings, stop) = (warnings.clone(), stop.clone());
        let run = move || crate::run::current_thread().block_on(worker.run(stop));
        move || tracing::subscriber::with_default(warnings, run)
    });
    // Jobs only count once they are certainly younger than the worker, in whole seconds.
    put(&senders[1], [0]).await;
    jobs.recv().await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    for sender in senders.iter().cycle().take(16) {
        put(sender, [0]).await;
        jobs.recv().await;
    }
    stop.cancel();
    running.await.unwrap().unwrap();

    let mut warnings = warnings.0.lock().unwrap().clone();
    warnings.retain(|line| line.contains("retry options"));
    assert!(
        matches!(&warnings[..], [only] if only.contains("wrong")),
        "{warnings:?}"
    );
}
