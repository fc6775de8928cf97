//! A worker's health, for readiness probes.
//!
//! An idle worker makes no queries, so a check pings the database. A ping alone isn't enough: it
//! also succeeds on a read-only database, or for a role that may not claim jobs. So each queue
//! records how its claims went. A worker without queues may not write for a long time, so its check
//! also tries a write that changes nothing.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::{Instant, timeout};

use crate::engine::{Engine, locked};
use crate::error::{Error, Result};
use crate::name::HEALTH_LOCK;
use crate::stop::StopToken;
use crate::store::Store;
use crate::telemetry;

/// How long claims may fail or hang. One dropped connection mustn't take a service out of rotation.
const CLAIM_TOLERANCE: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// A read-only database refuses a write at once, so a write that takes longer isn't reported.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a worker isn't healthy. See [`Health::check`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Unhealthy {
    /// The worker isn't running yet, hasn't registered its `start_at_end` consumers, or hasn't polled
    /// all of its queues once.
    #[error("the worker is starting")]
    Starting,
    /// The worker is shutting down, or [`Worker::run`](super::Worker::run) has ended.
    #[error("the worker is stopping or has stopped")]
    Stopped,
    /// A queue's claims have failed or gone unanswered for ten seconds.
    #[error("cannot claim jobs from queue {queue:?}: {error}")]
    Claims {
        /// The queue.
        queue: String,
        /// The latest error.
        error: String,
    },
    /// A ping failed with this error, or took more than five seconds.
    #[error("cannot reach the database: {0}")]
    Database(String),
    /// The database refused a write with this error, for example because it is read-only.
    #[error("cannot write to the database: {0}")]
    Writes(String),
}

/// A cheaply cloned handle for checking a worker. See [`Worker::health`](super::Worker::health).
#[derive(Clone)]
pub struct Health(Arc<Mutex<Phase>>);

enum Phase {
    NotStarted,
    Running(Running),
    Stopped,
}

struct Running {
    stop: StopToken,
    /// Until this is set, a `start_at_end` consumer could skip an event that is published now.
    is_prepared: bool,
    queues: Vec<Arc<ClaimHealth>>,
    /// Hides the engine's type.
    probe: Box<dyn Fn() -> BoxFuture<'static, Result<(), Unhealthy>> + Send>,
}

impl fmt::Debug for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Health").finish_non_exhaustive()
    }
}

impl Health {
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new(Phase::NotStarted)))
    }

    /// Checks that the worker is running, that its claims succeed, and that the database answers a
    /// ping. If the worker has only consumers or schedules, also checks that the server accepts writes. Takes at most
    /// five seconds.
    ///
    /// A backlog, busy slots, a paused queue, failing handlers and a consumer that has stopped at a
    /// bad event don't make a worker unhealthy. They would affect all instances alike.
    ///
    /// # Errors
    ///
    /// The first problem found.
    ///
    /// # Cancel safety
    ///
    /// This method changes nothing, so it is cancel safe.
    pub async fn check(&self) -> Result<(), Unhealthy> {
        let probe = match &*locked(&self.0) {
            Phase::NotStarted => return Err(Unhealthy::Starting),
            Phase::Running(running) if !running.stop.is_cancelled() => {
                if !running.is_prepared {
                    return Err(Unhealthy::Starting);
                }
                running.queues.iter().try_for_each(|queue| queue.check())?;
                (running.probe)()
            }
            Phase::Running(_) | Phase::Stopped => return Err(Unhealthy::Stopped),
        };
        let result = timeout(PING_TIMEOUT, probe).await;
        result.unwrap_or_else(|_| Err(Unhealthy::Database("the ping timed out".to_owned())))
    }

    pub(super) fn set_prepared(&self) {
        if let Phase::Running(running) = &mut *locked(&self.0) {
            running.is_prepared = true;
        }
    }

    /// Returns the queue's record, or `None` during a drain.
    pub(super) fn of_queue(&self, name: &str) -> Option<Arc<ClaimHealth>> {
        let Phase::Running(running) = &*locked(&self.0) else {
            return None;
        };
        running
            .queues
            .iter()
            .find(|claims| *claims.queue == *name)
            .cloned()
    }
}

/// Marks the worker as stopped when dropped. That also releases the handle's clone of the store.
pub(super) struct HealthGuard(pub(super) Health);

impl HealthGuard {
    /// `has_other_writers` says whether the worker has consumers or schedules.
    #[inline(never)]
    pub(super) fn start<'q, E: Engine>(
        &self,
        store: Store<E>,
        stop: StopToken,
        queues: impl Iterator<Item = &'q Arc<str>>,
        has_other_writers: bool,
    ) {
        let queues = queues.map(|queue| {
            Arc::new(ClaimHealth {
                queue: Arc::clone(queue),
                claims: Mutex::default(),
            })
        });
        let queues = Vec::from_iter(queues);
        // An engine that writes on the calling thread has no server that could fail over, and the
        // probe would only wait behind its handlers' transactions.
        let tries_write =
            queues.is_empty() && has_other_writers && !store.engine().batching().inline;
        *locked(&self.0.0) = Phase::Running(Running {
            stop,
            is_prepared: false,
            queues,
            probe: Box::new(move || Box::pin(probe(store.clone(), tries_write))),
        });
    }
}

async fn probe<E: Engine>(store: Store<E>, tries_write: bool) -> Result<(), Unhealthy> {
    let unreachable = |error: Error| Unhealthy::Database(format!("{error:#}"));
    // The background thread has a connection even while transactions fill the pool.
    let background = store.background().spawner().map_err(unreachable)?;
    let probe = background.run(async move {
        store.ping().await.map_err(unreachable)?;
        if !tries_write {
            return Ok(());
        }
        let written = try_write(&store).await;
        written.map_err(|error| Unhealthy::Writes(format!("{error:#}")))
    });
    probe.await.map_err(unreachable)?
}

/// Renews a lock that nobody holds. Having to wait for another writer isn't a failure.
async fn try_write<E: Engine>(store: &Store<E>) -> Result<()> {
    let engine = store.engine_if_open()?;
    let started_at = Instant::now();
    match timeout(WRITE_TIMEOUT, engine.renew_lock(HEALTH_LOCK, 0, 1)).await {
        Ok(Err(error)) if started_at.elapsed() < engine.batching().timeout => Err(error),
        _ => Ok(()),
    }
}

impl Drop for HealthGuard {
    fn drop(&mut self) {
        *locked(&self.0.0) = Phase::Stopped;
    }
}

/// How one queue's claims are going.
#[derive(Default)]
pub(super) struct ClaimHealth {
    queue: Arc<str>,
    claims: Mutex<Claims>,
}

#[derive(Default)]
struct Claims {
    has_started: bool,
    /// When the first claim since the last successful one was sent.
    trying_since: Option<Instant>,
    last_error: Option<String>,
    /// Whether the next claim is waiting for a shared slot, which can take any time.
    awaits_shared_slot: bool,
}

impl ClaimHealth {
    pub(super) fn claim_sent(&self, at: Instant) {
        let claims = &mut *locked(&self.claims);
        claims.trying_since.get_or_insert(at);
        claims.awaits_shared_slot = false;
    }

    pub(super) fn awaits_shared_slot(&self) {
        let claims = &mut *locked(&self.claims);
        (claims.has_started, claims.awaits_shared_slot) = (true, true);
    }

    pub(super) fn claim_returned<T>(&self, result: &Result<T>) {
        let claims = &mut *locked(&self.claims);
        claims.last_error = result.as_ref().err().map(|error| format!("{error:#}"));
        if result.is_ok() {
            claims.has_started = true;
            claims.trying_since = None;
        }
    }

    fn check(&self) -> Result<(), Unhealthy> {
        let claims = locked(&self.claims);
        if !claims.awaits_shared_slot
            && claims
                .trying_since
                .is_some_and(|since| since.elapsed() >= CLAIM_TOLERANCE)
        {
            let error = claims.last_error.as_deref();
            return Err(Unhealthy::Claims {
                queue: telemetry::shown(&self.queue).to_owned(),
                error: error.unwrap_or("the database hasn't answered").to_owned(),
            });
        }
        claims.has_started.then_some(()).ok_or(Unhealthy::Starting)
    }
}
