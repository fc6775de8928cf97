//! The run of a worker: its parts, and their end.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::Span;

use super::Summary;
use super::consumer::ConsumerPart;
use super::consumer::forward::ForwardPart;
use super::jobs::QueuePart;
use super::jobs::attempt::Around;
use super::jobs::prefetch::Prefetch;
use super::upkeep::activity::{Recorder, Unrecorded};
use super::upkeep::claims::Claims;
use super::upkeep::expiry::Expiries;
use super::upkeep::report::Reporter;
use super::upkeep::trim::TrimPart;
use super::upkeep::{run_schedules, sweep};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::headers::Headers;
use crate::queue::Queue;
use crate::stop::StopToken;
use crate::store::Store;
use crate::telemetry;

/// Time limit for the release of all claims at the end.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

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
    pub(crate) claims: Arc<Claims<E>>,
    pub(crate) reporter: Arc<Reporter>,
    pub(crate) expiries: Arc<Expiries>,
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

impl<E: Engine> Shared<E> {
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

/// A part of a worker's work.
pub(crate) enum Part<E: Engine> {
    Queue(QueuePart<E>),
    Consumer(ConsumerPart<E>),
    Forward(ForwardPart<E>),
    Trim(TrimPart<E>),
    Schedules,
    /// Sweeps the queues at about this interval.
    Sweep(Duration),
}

impl<E: Engine> Part<E> {
    /// Returns the names of the stream and the consumer, if the part saves an offset.
    pub(crate) fn consumer(&self) -> Option<(String, String)> {
        let (stream, consumer) = match self {
            Self::Consumer(part) => (&part.stream, &*part.consumer),
            Self::Forward(part) => (&part.stream, part.consumer()),
            _ => return None,
        };
        Some((stream.name().to_owned(), consumer.to_owned()))
    }

    /// Returns the part among `parts` that must store its order before this one claims.
    fn ordered_by(&self, parts: &[Self]) -> Option<ForwardPart<E>> {
        parts.iter().find_map(|part| match (self, part) {
            (Self::Queue(jobs), Self::Forward(forward))
                if jobs.queue.name() == forward.consumer() =>
            {
                Some(forward.clone())
            }
            _ => None,
        })
    }

    async fn run(self, shared: Arc<Shared<E>>, ordered_by: Option<ForwardPart<E>>) -> Result<()> {
        if let Some(forward) = ordered_by
            && !forward.is_prepared(&shared).await?
        {
            return Ok(());
        }
        match self {
            Self::Queue(queue) => queue.run(&shared).await,
            Self::Consumer(consumer) => consumer.run(&shared).await,
            Self::Forward(forward) => forward.run(&shared).await,
            Self::Trim(trim) => trim.run(&shared).await,
            Self::Schedules => run_schedules(&shared).await,
            Self::Sweep(interval) => sweep(interval, &shared).await,
        }
    }
}

/// Runs all parts on tasks of their own, so that they do not depend on the polls of the caller. If the
/// caller drops the call, the parts stop without a grace.
pub(crate) async fn run<E: Engine>(shared: Arc<Shared<E>>, parts: Vec<Part<E>>) -> Result<Summary> {
    let runtime = Handle::try_current()
        .map_err(|error| Error::database("a worker needs a Tokio runtime", error))?;
    let _dropped = CancelOnDrop(shared.dropped.clone());
    let cleanup = shared.store.background().cleanups().prepare();
    let _waited_for = cleanup.begin_on_drop(shared.limits.abort.saturating_add(RELEASE_TIMEOUT));
    let run = runtime.spawn(async move {
        let _cleanup = cleanup;
        supervise(shared, parts).await
    });
    run.await
        .unwrap_or_else(|error| Err(Error::transient("the worker was interrupted", error)))
}

async fn supervise<E: Engine>(shared: Arc<Shared<E>>, parts: Vec<Part<E>>) -> Result<Summary> {
    // Before any job can die here.
    tokio::select! {
        biased;
        stored = shared.await_death_notices() => stored?,
        () = shared.dropped.cancelled() => shared.stop.cancel(),
    }
    let _progress = shared.reporter.start(&shared.store)?;
    let _expiries = shared.expiries.start(&shared.store)?;
    let recorder = Recorder::start(&shared);
    let heartbeats = shared.claims.send_heartbeats();
    let mut tasks = JoinSet::new();
    let orders = Vec::from_iter(parts.iter().map(|part| part.ordered_by(&parts)));
    for (part, ordered_by) in std::iter::zip(parts, orders) {
        tasks.spawn(part.run(Arc::clone(&shared), ordered_by));
    }
    let work = async {
        let mut result = Ok(());
        while let Some(ended) = tasks.join_next().await {
            let ended = ended.unwrap_or_else(|error| {
                Err(Error::transient(
                    "a part of the worker was interrupted",
                    error,
                ))
            });
            if let Err(error) = ended {
                // The others end as well.
                shared.stop.cancel();
                result = result.and(Err(error));
            }
        }
        result
    };
    let dropped = async {
        shared.dropped.cancelled().await;
        shared.stop.cancel();
        std::future::pending().await
    };
    let result = tokio::select! {
        result = work => result,
        result = heartbeats => result,
        () = dropped => Ok(()),
    };
    // A database that does not answer must not hold up the end: the claims lapse.
    let release = timeout(RELEASE_TIMEOUT, async {
        shared.reporter.save_rest(&shared.store).await;
        shared.claims.release_all().await;
    });
    release.await.ok();
    recorder.finish().await;
    result.map(|()| shared.claims.counters.summary())
}

/// Cancels a token when it is dropped.
struct CancelOnDrop(StopToken);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}
