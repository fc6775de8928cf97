//! Capturing what a worker logs.

use std::fmt::Debug;
use std::sync::{Arc, LazyLock, Mutex};

use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{NoSubscriber, with_default};
use tracing::{Dispatch, Event, Level, Metadata, Subscriber};

/// The level and the field values of each of alkstore's log events.
#[derive(Clone, Default)]
pub(crate) struct Logs(Arc<Mutex<Vec<(Level, String)>>>);

impl Logs {
    /// Runs `work` and captures its logs. A subscriber only receives its own thread's events, so
    /// `work` gets a single-threaded runtime.
    pub(crate) async fn capture<T: Send + 'static>(
        work: impl Future<Output = T> + Send + 'static,
    ) -> (T, Self) {
        // With only one dispatcher, a call site that another test reaches first stays disabled.
        static SECOND: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(NoSubscriber::new()));
        LazyLock::force(&SECOND);
        let logs = Self::default();
        let run = move || crate::run::current_thread().block_on(work);
        super::on_thread(move || (with_default(logs.clone(), run), logs)).await
    }

    /// Returns the lines at this level that contain `text`.
    pub(crate) fn lines(&self, level: Level, text: &str) -> Vec<String> {
        let mut lines = self.0.lock().unwrap().clone();
        lines.retain(|(logged_at, line)| *logged_at == level && line.contains(text));
        lines.into_iter().map(|(_, line)| line).collect()
    }
}

impl Subscriber for Logs {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && metadata.target().starts_with("alkstore")
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = String::new();
        event.record(&mut |_: &Field, value: &dyn Debug| line += &format!("{value:?} "));
        let level = *event.metadata().level();
        self.0.lock().unwrap().push((level, line));
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
