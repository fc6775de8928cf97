//! The options and resources that all parts of a running worker share.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use tokio::time::timeout;
use tracing::Span;

use super::handler::AttemptResult;
use super::jobs::state::Prefetch;
use super::report::Reporter;
use super::summary::Counters;
use super::upkeep::activity::Unrecorded;
use crate::engine::{Engine, Job, Spawner};
use crate::headers::Headers;
use crate::queue::Queue;
use crate::stop::StopToken;
use crate::store::Store;
use crate::telemetry;

/// Time limits of a worker.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    /// Time limit of an attempt.
    pub(crate) attempt: Option<Duration>,
    /// Time that attempts have after a stop, before their tokens are cancelled.
    pub(crate) grace: Duration,
    /// Time that a cancelled attempt has to end, before its future is dropped.
    pub(crate) abort: Duration,
}

/// State that the parts and attempts of one run share.
pub(crate) struct Shared<E: Engine> {
    pub(crate) store: Store<E>,
    /// Name that the jobs are claimed by.
    pub(crate) worker: String,
    pub(crate) background: Spawner,
    pub(crate) counters: Counters,
    pub(crate) reporter: Arc<Reporter>,
    /// `None` if the worker records no activity.
    pub(crate) activity: Option<Unrecorded>,
    /// Cancelled when no more jobs are to be claimed.
    pub(crate) stop: StopToken,
    /// Cancelled when the caller has dropped the run.
    pub(crate) dropped: StopToken,
    /// Parent of the tokens of all attempts.
    pub(crate) cancel: StopToken,
    pub(crate) limits: Limits,
    pub(crate) prefetch: Prefetch,
    /// Number of live jobs at which the forwarding of a stream pauses.
    pub(crate) max_backlog: u32,
    /// The stream and name of each consumer of the worker, for its trims.
    pub(crate) consumers: Vec<(String, String)>,
    pub(crate) around: Option<Around>,
    pub(crate) prepare_span: Option<PrepareSpan>,
    /// The queues of the worker, for its sweeps.
    pub(crate) queues: Vec<Queue<E>>,
    /// Held during an attempt at an event that may have ended a process.
    pub(crate) suspect_event: tokio::sync::Mutex<()>,
    /// `None` unless the run is a drain.
    pub(crate) failures: Option<std::sync::Mutex<Vec<super::FailedAttempt>>>,
    /// Consumers wait for the time in an `Outcome`. In the deprecated drains they do not.
    pub(crate) keeps_pauses: bool,
    /// The queues whose deaths it handles.
    pub(crate) death_notices: Vec<crate::engine::DeathNotices>,
}

/// A function of the application that sees the span of an attempt before it is entered.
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

    /// Waits for this time. Returns `true` at once when the worker stops.
    pub(crate) async fn stops_within(&self, time: Duration) -> bool {
        timeout(time, self.stop.cancelled()).await.is_ok()
    }

    /// Waits for the stop and the time that running attempts have after it.
    pub(crate) async fn grace_is_over(&self) {
        self.stop.cancelled().await;
        timeout(self.limits.grace, self.dropped.cancelled())
            .await
            .ok();
    }
}
