//! A worker's health, for readiness probes.
//!
//! An idle worker makes no queries, so a check pings the database. A ping alone isn't enough: it
//! also succeeds on a read-only database, or for a role that may not claim jobs. So each queue
//! records how its claims went.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::{Instant, timeout};

use crate::engine::{Engine, locked};
use crate::error::Result;
use crate::stop::StopToken;
use crate::store::Store;
use crate::telemetry;

/// How long claims may fail or hang. One dropped connection mustn't take a service out of rotation.
const CLAIM_TOLERANCE: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a worker isn't healthy. See [`Health::check`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Unhealthy {
    /// The worker isn't running yet, or hasn't polled all of its queues once.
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
    queues: Vec<Arc<ClaimHealth>>,
    /// Hides the engine's type.
    ping: Box<dyn Fn() -> BoxFuture<'static, Result<()>> + Send>,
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
    /// ping. Takes at most five seconds.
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
    /// This method only reads, so it is cancel safe.
    pub async fn check(&self) -> Result<(), Unhealthy> {
        let ping = match &*locked(&self.0) {
            Phase::NotStarted => return Err(Unhealthy::Starting),
            Phase::Running(running) if !running.stop.is_cancelled() => {
                running.queues.iter().try_for_each(|queue| queue.check())?;
                (running.ping)()
            }
            Phase::Running(_) | Phase::Stopped => return Err(Unhealthy::Stopped),
        };
        match timeout(PING_TIMEOUT, ping).await {
            Ok(result) => result.map_err(|error| Unhealthy::Database(format!("{error:#}"))),
            Err(_) => Err(Unhealthy::Database("the ping timed out".to_owned())),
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
    pub(super) fn start<'q, E: Engine>(
        &self,
        store: Store<E>,
        stop: StopToken,
        queues: impl Iterator<Item = &'q Arc<str>>,
    ) {
        let queues = queues.map(|queue| {
            Arc::new(ClaimHealth {
                queue: Arc::clone(queue),
                claims: Mutex::default(),
            })
        });
        *locked(&self.0.0) = Phase::Running(Running {
            stop,
            queues: queues.collect(),
            ping: Box::new(move || {
                let store = store.clone();
                // The background thread has a connection even while transactions fill the pool.
                Box::pin(async move {
                    let background = store.background().spawner()?;
                    background.run(async move { store.ping().await }).await?
                })
            }),
        });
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
    has_succeeded: bool,
    /// When the first claim since the last successful one was sent.
    trying_since: Option<Instant>,
    last_error: Option<String>,
}

impl ClaimHealth {
    pub(super) fn claim_sent(&self, at: Instant) {
        locked(&self.claims).trying_since.get_or_insert(at);
    }

    pub(super) fn claim_returned<T>(&self, result: &Result<T>) {
        let claims = &mut *locked(&self.claims);
        claims.last_error = result.as_ref().err().map(|error| format!("{error:#}"));
        if result.is_ok() {
            claims.has_succeeded = true;
            claims.trying_since = None;
        }
    }

    fn check(&self) -> Result<(), Unhealthy> {
        let claims = locked(&self.claims);
        if claims
            .trying_since
            .is_some_and(|since| since.elapsed() >= CLAIM_TOLERANCE)
        {
            let error = claims.last_error.as_deref();
            return Err(Unhealthy::Claims {
                queue: telemetry::shown(&self.queue).to_owned(),
                error: error.unwrap_or("the database hasn't answered").to_owned(),
            });
        }
        claims
            .has_succeeded
            .then_some(())
            .ok_or(Unhealthy::Starting)
    }
}
