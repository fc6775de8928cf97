//! The log collector for all of the workspace's tests.
//!
//! It isn't part of the public API. It may only depend on `tracing`, because `.ci/sqlite-versions` builds the
//! SQLite engine's `disk` tests without this crate, so they include the file with `#[path]`.

use std::fmt::Debug;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};

use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{DefaultGuard, NoSubscriber, set_default};
use tracing::{Dispatch, Event, Level, Metadata, Subscriber};

type Filter = fn(&Metadata<'_>) -> bool;

/// Collects the current thread's events and spans until it is stopped or dropped.
///
/// Each event becomes a line such as `ERROR message=a job is dead queue="mail" id=1`.
pub struct Logs {
    collector: Arc<Collector>,
    subscription: Option<DefaultGuard>,
}

impl Logs {
    pub fn all() -> Self {
        Self::matching(|_| true)
    }

    /// Collects warnings and errors.
    pub fn warnings() -> Self {
        Self::matching(|metadata| *metadata.level() <= Level::WARN)
    }

    pub fn matching(filter: Filter) -> Self {
        // With only one dispatcher, a call site that another test reaches first stays disabled.
        static SECOND: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(NoSubscriber::new()));
        LazyLock::force(&SECOND);
        let collector = Arc::new(Collector {
            filter,
            collected: Mutex::default(),
        });
        let subscription = Some(set_default(Arc::clone(&collector)));
        Self {
            collector,
            subscription,
        }
    }

    /// Stops collecting. Call this before moving the logs to another thread.
    pub fn stop(&mut self) {
        self.subscription = None;
    }

    pub fn clear(&self) {
        *self.collector.lock() = Collected::default();
    }

    /// Returns the lines at this level that contain `text`.
    pub fn lines(&self, level: Level, text: &str) -> Vec<String> {
        let lines = &self.collector.lock().lines;
        let found = lines
            .iter()
            .filter(|line| line.level == level && line.text.contains(text));
        found.map(|line| line.text.clone()).collect()
    }

    /// Counts the lines that contain `text`, at any level.
    pub fn count(&self, text: &str) -> usize {
        let lines = &self.collector.lock().lines;
        lines.iter().filter(|line| line.text.contains(text)).count()
    }

    pub fn count_at(&self, level: Level) -> usize {
        self.lines(level, "").len()
    }

    /// Returns the length of the longest line, in bytes.
    pub fn longest(&self) -> usize {
        let lines = &self.collector.lock().lines;
        lines.iter().map(|line| line.text.len()).max().unwrap_or(0)
    }

    /// Returns a field's value from each line that has the field.
    pub fn values(&self, field: &str) -> Vec<String> {
        let lines = &self.collector.lock().lines;
        let fields = lines.iter().flat_map(|line| &line.fields);
        let found = fields.filter(|(name, _)| *name == field);
        found.map(|(_, value)| value.clone()).collect()
    }

    pub fn spans(&self) -> Vec<&'static Metadata<'static>> {
        self.collector.lock().spans.clone()
    }
}

struct Collector {
    filter: Filter,
    collected: Mutex<Collected>,
}

#[derive(Default)]
struct Collected {
    lines: Vec<Line>,
    spans: Vec<&'static Metadata<'static>>,
}

struct Line {
    level: Level,
    text: String,
    fields: Vec<(&'static str, String)>,
}

impl Collector {
    fn lock(&self) -> MutexGuard<'_, Collected> {
        self.collected
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl Subscriber for Collector {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        (self.filter)(metadata)
    }

    fn event(&self, event: &Event<'_>) {
        let level = *event.metadata().level();
        let (mut text, mut fields) = (level.to_string(), Vec::new());
        event.record(&mut |field: &Field, value: &dyn Debug| {
            let value = format!("{value:?}");
            text += &format!(" {field}={value}");
            fields.push((field.name(), value));
        });
        self.lock().lines.push(Line {
            level,
            text,
            fields,
        });
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        self.lock().spans.push(span.metadata());
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
