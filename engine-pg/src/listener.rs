//! The session that listens for the whole process, beside the pool.

mod session;
mod task;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use alkstore::engine::{Background, Topic, WakeHub, current_runtime, locked};
use alkstore::{Error, Result};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::connect_options::ConnectTarget;
use crate::error;
use crate::notify::{REMINDER_INTERVAL, notify_channel};

const LISTENING: &str = "listening";

/// Options of the listening session.
#[derive(Debug, Clone)]
pub(crate) struct Config {
    /// Target of the session. Without one, receivers are woken at the re-read interval.
    pub(crate) target: Option<ConnectTarget>,
    /// A pooler is the reason why there is no target.
    pub(crate) is_behind_pooler: bool,
    pub(crate) probe_interval: Duration,
    pub(crate) reread_interval: Duration,
    /// Time limit of [`Listener::listen`].
    pub(crate) listen_timeout: Duration,
    /// The internal channel, see [`internal_channel`](crate::notify::internal_channel).
    pub(crate) channel: String,
    /// Sender whose wakes are ignored, since they have woken this process already.
    pub(crate) sender: u32,
    /// There is a listening session.
    pub(crate) connected: Arc<AtomicBool>,
    /// Time of the last notification of another sender on the internal channel.
    pub(crate) last_wake: Arc<Mutex<Option<std::time::Instant>>>,
    pub(crate) background: Background,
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

    /// Returns the internal channel.
    pub(crate) fn channel(&self) -> &str {
        &self.config.channel
    }

    /// Returns whether there is a listening session.
    pub(crate) fn is_connected(&self) -> bool {
        self.config.connected.load(Ordering::Relaxed)
    }

    /// Returns `true` if no wake can be missed. A busy process sends its wakes after their commits, and may
    /// die in between. It has notified shortly before, so workers read again for one interval after that.
    pub(crate) fn hears_all(&self) -> bool {
        let in_doubt = self.config.reread_interval + 2 * REMINDER_INTERVAL;
        self.is_connected()
            && locked(&self.config.last_wake).is_none_or(|at| at.elapsed() > in_doubt)
    }

    /// Returns whether there is a listening session, or one can be made.
    pub(crate) fn is_enabled(&self) -> bool {
        self.config.target.is_some()
    }

    /// Listens to a topic. After it returns, wakes of later commits arrive, and none of earlier
    /// ones.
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
            Err(_) => Err(error::timed_out(LISTENING, limit)),
        }
    }

    /// Sends a request to the task, and starts the task unless it runs.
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
        let (config, hub) = (self.config.clone(), self.hub.clone());
        if config.is_behind_pooler {
            tracing::warn!(
                interval = ?config.reread_interval,
                "a transaction pooler cannot listen, so the store polls: set a `listener_url` that bypasses it"
            );
        }
        // If the engine is dropped instead of closed, it runs until the last receiver is dropped.
        let handle = self.config.background.spawner()?.spawn(async move {
            match config.target.clone() {
                Some(target) => task::listen(config, target, hub, receiver).await,
                None => wake_at_intervals(config.reread_interval, hub, receiver).await,
            }
        });
        *task = Some(Running { requests, handle });
        Ok(())
    }

    /// Stops the task and closes its session.
    pub(crate) async fn stop(&self) {
        let task = locked(&self.task).take();
        if let Some(task) = task {
            task.handle.abort();
            task.handle.await.ok();
        }
    }
}

/// Wakes all receivers at the interval, since there is no listening session.
async fn wake_at_intervals(
    interval: Duration,
    hub: WakeHub,
    mut requests: mpsc::UnboundedReceiver<Request>,
) {
    loop {
        let next = Instant::now() + interval;
        // The requests need no answer, and end when the engine is dropped.
        let engine_dropped = async { while requests.recv().await.is_some() {} };
        if timeout_at(next, engine_dropped).await.is_ok() {
            if !hub.is_attached() {
                return;
            }
            sleep_until(next).await;
        }
        for (kind, name) in hub.topics() {
            hub.wake(Topic { kind, name: &name });
        }
    }
}
