//! Receiving notifications with `LISTEN`.
//!
//! One connection outside the pool listens on behalf of all the store's receivers, and forwards
//! notifications to the [`WakeHub`]. A background [`task`] owns that connection and starts on the
//! first call to [`Listener::listen`]. If listening is disabled or a transaction pooler prevents
//! it, a timer wakes every receiver instead.
//!
//! See [`crate::notify`] for the sending side, and `docs/decisions/wakes.md` for the design.

mod session;
mod task;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use alkstore::engine::{Background, Topic, WakeHub, current_runtime, locked};
use alkstore::{Error, Result};
use futures::future::OptionFuture;
use sqlx::PgPool;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::connect_options::ConnectTarget;
use crate::error;
use crate::pool::CLOSE_TIMEOUT;
use crate::wake::{REMINDER_INTERVAL, notify_channel};

const LISTENING: &str = "listening";
const ON_STANDBY: &str = "a standby refuses LISTEN: connect to the primary; a service can \
    also set a `listener_url` that leads there, or poll with `listen(false)`";

/// Settings and state shared with the listening task.
#[derive(Debug, Clone)]
pub(crate) struct Config {
    /// Where to connect. If `None`, receivers are woken at the re-read interval instead.
    pub(crate) target: Option<ConnectTarget>,
    /// Whether `target` is `None` because it may be a transaction pooler.
    pub(crate) is_behind_pooler: bool,
    /// Closing this pool ends the task and closes all receivers.
    pub(crate) application_pool: Option<PgPool>,
    pub(crate) probe_interval: Duration,
    pub(crate) reread_interval: Duration,
    /// Timeout for [`Listener::listen`].
    pub(crate) listen_timeout: Duration,
    /// The internal channel, see [`internal_channel`](crate::notify::internal_channel).
    pub(crate) channel: String,
    /// This engine's sender id. Wakes that carry it were already delivered locally and are ignored.
    pub(crate) sender: u32,
    /// Whether the listening session is currently connected.
    pub(crate) connected: Arc<AtomicBool>,
    /// Whether the last attempt to connect reached a standby.
    pub(crate) reached_standby: Arc<AtomicBool>,
    /// When a notification with any other sender last arrived on the internal channel.
    pub(crate) last_wake: Arc<Mutex<Option<std::time::Instant>>>,
    /// When the timer that replaces `LISTEN` last woke the receivers.
    pub(crate) last_timer: Arc<Mutex<Option<std::time::Instant>>>,
    /// The one-connection pool of the latest listening session.
    pub(crate) session_pool: Arc<Mutex<Option<PgPool>>>,
    pub(crate) background: Background,
}

impl Config {
    /// Cleanly closes the connection of a session that has been dropped.
    async fn disconnect(&self) {
        let pool = locked(&self.session_pool).take();
        if let Some(pool) = pool {
            timeout(CLOSE_TIMEOUT, pool.close()).await.ok();
        }
    }
}

/// Starts and stops the listening task, which runs on the background runtime.
#[derive(Debug)]
pub(crate) struct Listener {
    config: Config,
    hub: WakeHub,
    task: Mutex<Option<Running>>,
}

#[derive(Debug)]
struct Running {
    requests: mpsc::UnboundedSender<Request>,
    handle: JoinHandle<()>,
}

/// A request to listen to a channel.
#[derive(Debug)]
struct Request {
    channel: String,
    listening: oneshot::Sender<Result<()>>,
}

impl Listener {
    pub(crate) fn new(config: Config) -> Self {
        Self {
            config,
            hub: WakeHub::new(),
            task: Mutex::default(),
        }
    }

    pub(crate) fn hub(&self) -> &WakeHub {
        &self.hub
    }

    pub(crate) fn channel(&self) -> &str {
        &self.config.channel
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.config.connected.load(Ordering::Relaxed)
    }

    /// Returns whether workers can rely on wakes alone, without polling.
    ///
    /// A busy process sends wakes after committing, and could crash in between. However, it will
    /// have sent some other notification shortly before. So this returns `false` after each
    /// notification, for long enough that workers poll at least once.
    pub(crate) fn hears_all(&self) -> bool {
        let in_doubt = self.config.reread_interval + 2 * REMINDER_INTERVAL;
        self.is_connected()
            && locked(&self.config.last_wake).is_none_or(|at| at.elapsed() > in_doubt)
    }

    /// Returns whether the timer that replaces `LISTEN` has just woken the receivers.
    pub(crate) fn timer_fired_within(&self, time: Duration) -> bool {
        locked(&self.config.last_timer).is_some_and(|at| at.elapsed() < time)
    }

    /// Returns whether the store uses `LISTEN`, even if it isn't connected right now.
    pub(crate) fn is_enabled(&self) -> bool {
        self.config.target.is_some()
    }

    /// Starts listening to a topic. Once this returns, wakes arrive for later commits only.
    pub(crate) async fn listen(&self, topic: Topic<'_>) -> Result<()> {
        let channel = notify_channel(&topic).unwrap_or(&self.config.channel);
        let (sender, listening) = oneshot::channel();
        self.request(Request {
            channel: channel.to_owned(),
            listening: sender,
        })?;
        if !self.is_enabled() {
            return Ok(());
        }
        current_runtime(LISTENING)?;
        let limit = self.config.listen_timeout;
        match timeout(limit, listening).await {
            Ok(Ok(listening)) => listening,
            Ok(Err(_)) => Err(Error::store_closed()),
            // This is transient, because the address may soon lead to a primary again.
            Err(_) if self.config.reached_standby.load(Ordering::Relaxed) => {
                Err(Error::transient("listening failed", ON_STANDBY))
            }
            Err(_) => Err(error::timed_out(LISTENING, limit)),
        }
    }

    /// Sends a request to the task, starting the task if necessary.
    fn request(&self, request: Request) -> Result<()> {
        let mut task = locked(&self.task);
        let request = match &*task {
            Some(running) => match running.requests.send(request) {
                Ok(()) => return Ok(()),
                Err(unsent) => unsent.0,
            },
            None => request,
        };
        let (requests, receiver) = mpsc::unbounded_channel();
        requests.send(request).ok();
        let config = self.config.clone();
        let hub = self.hub.clone();
        if config.is_behind_pooler {
            tracing::warn!(
                interval = ?config.reread_interval,
                "LISTEN does not work through a transaction pooler, so the store will poll: set \
                 a `listener_url` that bypasses the pooler, or `session_pooler` if it is in \
                 session mode"
            );
        }
        // If the engine is dropped without being closed, the task runs until the last receiver is
        // dropped too.
        let handle = self
            .config
            .background
            .spawner()?
            .spawn(run(config, hub, receiver));
        *task = Some(Running { requests, handle });
        Ok(())
    }

    /// Stops the task and closes its session.
    pub(crate) async fn stop(&self) {
        let task = locked(&self.task).take();
        if let Some(task) = task {
            task.handle.abort();
            task.handle.await.ok();
            self.config.disconnect().await;
        }
    }
}

async fn run(config: Config, hub: WakeHub, requests: mpsc::UnboundedReceiver<Request>) {
    let waking = async {
        match config.target.clone() {
            Some(target) => task::listen(config.clone(), target, hub.clone(), requests).await,
            None => wake_at_intervals(&config, hub.clone(), requests).await,
        }
    };
    let pool_closed = OptionFuture::from(config.application_pool.as_ref().map(PgPool::close_event));
    tokio::select! {
        () = waking => {}
        Some(()) = pool_closed => hub.close(),
    }
    config.disconnect().await;
}

/// The polling fallback: wakes every receiver once per re-read interval.
async fn wake_at_intervals(
    config: &Config,
    hub: WakeHub,
    mut requests: mpsc::UnboundedReceiver<Request>,
) {
    loop {
        let next = Instant::now() + config.reread_interval;
        // Nobody awaits replies in this mode. The channel closes when the engine is dropped.
        let engine_dropped = async { while requests.recv().await.is_some() {} };
        if timeout_at(next, engine_dropped).await.is_ok() {
            if !hub.is_attached() {
                return;
            }
            sleep_until(next).await;
        }
        *locked(&config.last_timer) = Some(std::time::Instant::now());
        for (kind, name) in hub.topics() {
            hub.wake(Topic { kind, name: &name });
        }
    }
}
