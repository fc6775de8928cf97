//! Spans and metrics. `docs/telemetry.md` lists their names and fields.
//!
//! Naming follows OpenTelemetry's messaging conventions. Spans are no-ops without a subscriber, and
//! metrics are no-ops without the `metrics` feature.

use std::time::Duration;

use tracing::level_filters::LevelFilter;
use tracing::{Level, Span};

use crate::headers::Headers;
use crate::name;

/// Creates a debug span if that level is enabled. Without the explicit check, `tracing` would
/// format the fields even with no subscriber, whenever any crate enables its `log` feature.
macro_rules! operation_span {
    ($($fields:tt)*) => {
        if LevelFilter::current() >= Level::DEBUG {
            tracing::debug_span!($($fields)*)
        } else {
            Span::none()
        }
    };
}

/// Returns the user-facing name, without the internal prefix of an outbox's queue.
pub(crate) fn shown(destination: &str) -> &str {
    name::outbox_of(destination).unwrap_or(destination)
}

/// Creates the span for enqueueing jobs or publishing events.
#[inline]
pub(crate) fn send(operation: &'static str, destination: &str, messages: usize) -> Span {
    operation_span!(
        "send",
        otel.kind = "producer",
        messaging.system = "alkstore",
        messaging.operation.name = operation,
        messaging.destination.name = shown(destination),
        messaging.batch.message_count = messages,
    )
}

/// Creates the span of a claim.
#[inline]
pub(crate) fn receive(queue: &str) -> Span {
    operation_span!(
        "receive",
        otel.kind = "client",
        messaging.system = "alkstore",
        messaging.operation.name = "claim",
        messaging.destination.name = shown(queue),
    )
}

/// Creates the span for recording the outcomes of claims.
#[inline]
pub(crate) fn settle(queue: &str, messages: usize) -> Span {
    operation_span!(
        "settle",
        otel.kind = "client",
        messaging.system = "alkstore",
        messaging.operation.name = "complete",
        messaging.destination.name = shown(queue),
        messaging.batch.message_count = messages,
    )
}

/// Creates the span of an attempt at a job or an event.
pub(crate) fn process(destination: &str, id: i64, attempt: i64, headers: &Headers) -> Span {
    tracing::info_span!(
        "process",
        otel.kind = "consumer",
        messaging.system = "alkstore",
        messaging.operation.name = "process",
        messaging.destination.name = destination,
        messaging.message.id = id,
        attempt,
        traceparent = headers.get("traceparent"),
    )
}

/// Records how long a claim took, and the latency since the wake that triggered it.
pub(crate) fn claimed(queue: &str, took: Duration, since_wake: Option<Duration>) {
    record("alkstore_claim_seconds", queue, took);
    if let Some(since_wake) = since_wake {
        record("alkstore_wake_to_claim_seconds", queue, since_wake);
    }
}

/// Records how long a job waited between becoming ready and being claimed.
pub(crate) fn started(queue: &str, waited: Duration) {
    record("alkstore_job_wait_seconds", queue, waited);
}

/// Records an attempt's duration and outcome.
pub(crate) fn ended(destination: &str, outcome: &'static str, took: Duration) {
    record("alkstore_attempt_seconds", destination, took);
    #[cfg(feature = "metrics")]
    metrics::counter!(
        "alkstore_attempts_total",
        "destination" => destination.to_owned(),
        "outcome" => outcome
    )
    .increment(1);
    #[cfg(not(feature = "metrics"))]
    let _ = outcome;
}

/// Counts a step or wait that was stored with this outcome. Names aren't labels, because steps in a
/// loop have unbounded names.
pub(crate) fn step_stored(queue: &str, outcome: &'static str) {
    #[cfg(feature = "metrics")]
    metrics::counter!("alkstore_steps_total", "destination" => queue.to_owned(), "outcome" => outcome).increment(1);
    #[cfg(not(feature = "metrics"))]
    let _ = (queue, outcome);
}

/// Counts a workflow's suspension.
pub(crate) fn suspended(queue: &str) {
    #[cfg(feature = "metrics")]
    metrics::counter!("alkstore_suspensions_total", "destination" => queue.to_owned()).increment(1);
    #[cfg(not(feature = "metrics"))]
    let _ = queue;
}

/// Logs and counts the signals that a finished workflow never received.
pub(crate) fn unconsumed_signals(queue: &str, workflow: i64, signals: u64) {
    tracing::warn!(
        queue,
        workflow,
        signals,
        "a workflow finished with unconsumed signals"
    );
    count_unconsumed_signals(queue, signals);
}

pub(crate) fn signals_before_rerun(queue: &str, workflow: i64, signals: u64) {
    tracing::debug!(
        queue,
        workflow,
        signals,
        "a workflow finished with unconsumed signals, and runs again"
    );
    count_unconsumed_signals(queue, signals);
}

fn count_unconsumed_signals(queue: &str, signals: u64) {
    #[cfg(feature = "metrics")]
    metrics::counter!("alkstore_unconsumed_signals_total", "destination" => queue.to_owned())
        .increment(signals);
    #[cfg(not(feature = "metrics"))]
    let _ = (queue, signals);
}

fn record(name: &'static str, destination: &str, time: Duration) {
    #[cfg(feature = "metrics")]
    metrics::histogram!(name, "destination" => destination.to_owned()).record(time);
    #[cfg(not(feature = "metrics"))]
    let _ = (name, destination, time);
}
