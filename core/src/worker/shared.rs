//! The options and resources that all parts of a running worker share.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use tokio::time::timeout;
use tracing::Span;

use super::handler::AttemptResult;
use super::health::Health;
use super::idle_detector::IdleDetector;
use super::key_salt::KeySalt;
use super::report::Reporter;
use super::summary::{Counters, FailedAttempt};
use super::suspect_events::SuspectEvents;
use super::unrecorded::Unrecorded;
use super::warned::Warned;
use crate::engine::{Engine, Job, Spawner, locked};
use crate::error::Result;
use crate::headers::Headers;
use crate::queue::Queue;
use crate::stop::StopToken;
use crate::store::Store;
use crate::telemetry;

/// Time limits of a worker.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    /// How long attempts may continue after shutdown begins, before their tokens are cancelled.
    pub(crate) grace: Duration,
    /// How long a cancelled attempt has to return before its future is dropped.
    pub(crate) abort: Duration,
}

/// State shared by all tasks of one `Worker::run` call or drain.
pub(crate) struct Shared<E: Engine> {
    pub(crate) store: Store<E>,
    /// The worker name stored on claimed jobs.
    pub(crate) worker: String,
    pub(crate) background: Spawner,
    pub(crate) counters: Counters,
    pub(crate) health: Health,
    pub(crate) reporter: Arc<Reporter>,
    pub(crate) key_salt: KeySalt,
    /// `None` if the worker records no activity.
    pub(crate) activity: Option<Unrecorded>,
    /// Cancelled when shutdown begins.
    pub(crate) stop: StopToken,
    /// Cancelled to skip the grace period, when `Worker::run` is dropped or heartbeats have ended.
    pub(crate) dropped: StopToken,
    /// Parent of the tokens of all attempts.
    pub(crate) cancel: StopToken,
    /// Only enabled in `Worker::run_until_idle`.
    pub(crate) idle: IdleDetector,
    pub(crate) waits_for_rates: bool,
    pub(crate) limits: Limits,
    /// The worker's `(stream, consumer)` pairs, whose unread events trims must keep.
    pub(crate) consumers: Vec<(String, String)>,
    pub(crate) around: Option<Around>,
    pub(crate) prepare_span: Option<PrepareSpan>,
    /// The stored names of the queues that have a handler.
    pub(crate) handled: Vec<Arc<str>>,
    /// The queues to sweep. These include the ones that only have a handler for dead job notices.
    pub(crate) queues: Vec<Queue<E>>,
    pub(crate) suspect_events: SuspectEvents,
    pub(crate) warned: Warned,
    /// Failed attempts, collected only during a drain.
    pub(crate) failures: Option<std::sync::Mutex<Vec<FailedAttempt>>>,
    /// How many seconds a drain has yet to advance its clock.
    pub(crate) drain_left_s: AtomicI64,
    /// The queues whose dead job notices this worker handles.
    pub(crate) death_notices: Vec<crate::engine::DeathNotices>,
    /// The stamp of the server on which they were last found to be enabled, or 0 if the engine has no stamps.
    pub(crate) death_notices_stamp: AtomicI64,
}

/// Runs a [part](super::part). This is a function pointer, so that programs without such a part don't link its code.
pub(crate) type Loop<E, P> = for<'a> fn(&'a P, &'a Arc<Shared<E>>) -> BoxFuture<'a, Result<()>>;

/// The callback passed to `Worker::prepare_span`.
pub(crate) type PrepareSpan = Arc<dyn Fn(&Span, &Headers, i64) + Send + Sync>;

/// The application's wrapper around each attempt.
pub(crate) type Around = Arc<
    dyn Fn(Arc<Job>, BoxFuture<'static, AttemptResult>) -> BoxFuture<'static, AttemptResult>
        + Send
        + Sync,
>;

impl<E: Engine> Shared<E> {
    /// Returns the time on the background runtime's clock, which leases follow. A test may have
    /// paused the application's Tokio clock while the database keeps running in real time.
    pub(crate) fn now(&self) -> Instant {
        if self.background.is_current() {
            tokio::time::Instant::now().into_std()
        } else {
            Instant::now()
        }
    }

    /// Creates the span of an attempt.
    pub(crate) fn process_span(
        &self,
        destination: &str,
        id: i64,
        attempt: i64,
        headers: &Headers,
    ) -> Span {
        let span = telemetry::process(destination, id, attempt, headers);
        if let Some(prepare) = &self.prepare_span {
            prepare(&span, headers, attempt);
        }
        span
    }

    /// Records a failed attempt. Does nothing outside a drain.
    pub(crate) fn record_failure(&self, queue: &str, id: i64, attempt: i64, error: &str) {
        if let Some(failures) = &self.failures {
            locked(failures).push(FailedAttempt {
                queue: queue.to_owned(),
                id,
                attempt,
                error: error.to_owned(),
            });
        }
    }

    /// Sleeps for `time`, but returns `true` as soon as shutdown begins.
    pub(crate) async fn stops_within(&self, time: Duration) -> bool {
        timeout(time, self.stop.wait()).await.is_ok()
    }

    /// Waits until shutdown has begun and the grace period is over.
    pub(crate) async fn grace_period_elapsed(&self) {
        self.stop.wait().await;
        timeout(self.limits.grace, self.dropped.wait()).await.ok();
    }
}
