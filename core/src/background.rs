//! The store's background runtime.
//!
//! An application can stop polling a future, stop driving a runtime, or block its threads. Work
//! that must continue regardless runs here: heartbeats, the scheduler, wakes, and cleanup after
//! dropped calls. Otherwise one blocking handler could cost other jobs their leases.
//!
//! The runtime has one thread, which starts on first use. Every [`Spawner`] and task keeps the
//! thread alive, as does the [`Background`] until it is closed or dropped. Closing therefore never
//! aborts a task, so every task must finish on its own.
//!
//! Ordinary calls stay on the caller's task, because switching threads costs more than a small
//! write.
//!
//! # Limits
//!
//! - Heartbeats continue for a hung handler, so it keeps its lease unless it has a `run_limit`.
//! - Behind a transaction pooler, a claim that runs on the application's runtime needs a separate
//!   `COMMIT`. While that runtime is blocked, the jobs stay locked and their leases can't be renewed.
//!   The server rolls the claim back after 10 seconds by default, but a shorter lease can expire first.

pub(crate) mod cleanup;

use std::future::poll_fn;
use std::panic::resume_unwind;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Waker};
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Id, Runtime};
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinError, JoinHandle};
use tokio::time::timeout;
use tracing::instrument::WithSubscriber as _;

use crate::backoff::Backoff;
use crate::error::{Error, Result};
use crate::runtime::locked;
use crate::stop::StopToken;
use cleanup::{CLEANUP_TIMEOUT, Cleanups};

/// Bounds of the backoff when the thread fails to start.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A runtime for work that must continue even if the application's runtimes are blocked or stopped.
/// Clones share the same runtime.
///
/// ```
/// # async fn example() -> alkstore::Result<()> {
/// let background = alkstore::engine::Background::new();
/// assert_eq!(background.spawner()?.run(async { 1 + 1 }).await?, 2);
/// background.close().await;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Default)]
pub struct Background(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    state: Mutex<State>,
    /// Whether the runtime may start without an I/O driver.
    is_io_optional: bool,
    cleanups: Cleanups,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    NotStarted,
    Running(Spawner),
    /// The thread runs only as long as it has work.
    Closed(Weak<Thread>),
}

impl Background {
    /// Creates a background runtime without starting its thread.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a background runtime for an engine that uses no sockets. If the process is out of
    /// file handles, it starts with timers only.
    #[must_use]
    pub fn with_optional_io() -> Self {
        Self(Arc::new(Inner {
            is_io_optional: true,
            ..Inner::default()
        }))
    }

    /// Uses an existing runtime in place of a thread, for an engine that runs on paused time in
    /// tests.
    #[must_use]
    pub fn on(runtime: Handle) -> Self {
        Self(Arc::new(Inner {
            state: Mutex::new(State::Running(runtime.into())),
            ..Inner::default()
        }))
    }

    pub(crate) fn cleanups(&self) -> &Cleanups {
        &self.0.cleanups
    }

    /// Returns the runtime's spawner, starting the thread if necessary.
    ///
    /// # Errors
    ///
    /// A transient [`Error::Database`] if the process is out of threads or file handles.
    pub fn spawner(&self) -> Result<Spawner> {
        let start = || Thread::start(self.0.is_io_optional);
        let mut state = locked(&self.0.state);
        match &mut *state {
            State::Running(spawner) => Ok(spawner.clone()),
            State::NotStarted => {
                let spawner = start()?.spawner();
                *state = State::Running(spawner.clone());
                Ok(spawner)
            }
            State::Closed(last) => {
                let thread = last.upgrade().map_or_else(start, Ok)?;
                *last = Arc::downgrade(&thread);
                Ok(thread.spawner())
            }
        }
    }

    /// Retries [`Self::spawner`] until the thread starts. Returns `None` if `stop` is cancelled
    /// first.
    pub(crate) async fn wait_for_spawner(&self, stop: &StopToken) -> Option<Spawner> {
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        loop {
            let started = self.spawner();
            backoff.note(&started, |error| {
                tracing::warn!(error, "could not start the background thread, retrying");
            });
            if started.is_ok() || timeout(backoff.pause(), stop.wait()).await.is_ok() {
                return started.ok();
            }
        }
    }

    /// Spawns a detached task. If the thread can't start, drops `work` and logs a warning.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        match self.spawner() {
            Ok(spawner) => drop(spawner.spawn(work)),
            Err(error) => {
                tracing::warn!(error = %format_args!("{error:#}"), "background work was dropped")
            }
        }
    }

    /// Like [`Background::spawn`], for cleaning up after a dropped call. Closing the store waits up
    /// to five seconds for `work` to finish.
    pub fn clean_up(&self, work: impl Future<Output = ()> + Send + 'static) {
        let cleanup = self.cleanups().prepare();
        cleanup.begin(CLEANUP_TIMEOUT);
        self.spawn(async move {
            work.await;
            drop(cleanup);
        });
    }

    /// Returns `true` if the caller runs on this runtime.
    #[must_use]
    pub fn is_current(&self) -> bool {
        matches!(&*locked(&self.0.state), State::Running(spawner) if spawner.is_current())
    }

    /// Lets the thread exit after its last task. If the thread is idle, also waits for it to exit.
    ///
    /// # Cancel safety
    ///
    /// The thread exits even if the future is dropped.
    pub async fn close(&self) {
        let thread = {
            let mut state = locked(&self.0.state);
            let thread = match &*state {
                State::NotStarted => None,
                State::Running(spawner) if spawner.thread.is_some() => spawner.thread.clone(),
                State::Running(_) | State::Closed(_) => return,
            };
            *state = State::Closed(thread.as_ref().map(Arc::downgrade).unwrap_or_default());
            thread
        };
        if let Some(thread) = thread.and_then(Arc::into_inner) {
            drop(thread.stop);
            thread.stopped.await.ok();
        }
    }
}

/// Spawns tasks on an application's runtime, or on a [`Background`] runtime, which it keeps alive.
#[derive(Debug, Clone)]
pub struct Spawner {
    runtime: Handle,
    thread: Option<Arc<Thread>>,
}

impl From<Handle> for Spawner {
    fn from(runtime: Handle) -> Self {
        Self {
            runtime,
            thread: None,
        }
    }
}

impl Spawner {
    /// Returns the handle of the runtime.
    #[must_use]
    pub fn handle(&self) -> &Handle {
        &self.runtime
    }

    pub(crate) fn id(&self) -> Id {
        self.runtime.id()
    }

    /// Returns `true` if the caller runs on this runtime.
    #[must_use]
    pub fn is_current(&self) -> bool {
        Handle::try_current().is_ok_and(|current| current.id() == self.id())
    }

    /// Spawns a task. A task on the background thread inherits the caller's `tracing` subscriber.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        // Boxing instantiates Tokio's task code once per output type instead of once per future.
        self.spawn_boxed(Box::pin(work))
    }

    fn spawn_boxed<T: Send + 'static>(&self, work: Work<T>) -> JoinHandle<T> {
        let Some(thread) = self.thread.clone() else {
            return self.runtime.spawn(work);
        };
        let work = work.with_current_subscriber();
        let work: Work<T> = Box::pin(async move {
            let _alive = thread;
            work.await
        });
        self.runtime.spawn(work)
    }

    /// Polls `work` once on the calling thread, and continues it on a task if it has to wait.
    #[cfg_attr(
        all(test, alkstore_loom),
        allow(dead_code, reason = "the loom tests replace the spawner")
    )]
    pub(crate) fn poll_or_spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let mut work = Box::pin(work);
        // Timers belong to the runtime in whose context they are created.
        let context = self.runtime.enter();
        let polled = work.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        drop(context);
        if polled.is_pending() {
            self.spawn_boxed(work);
        }
    }

    /// Spawns `work` and returns a future for its result. Panics propagate to the caller.
    ///
    /// # Errors
    ///
    /// A transient [`Error::Database`] if the runtime is shut down.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops `work`.
    pub fn run<F>(&self, work: F) -> impl Future<Output = Result<F::Output>> + Send + use<F>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let task = self.spawn(work);
        let abort = AbortOnDrop(task.abort_handle());
        async move {
            let _abort = abort;
            task.await.map_err(interrupted)
        }
    }

    /// Runs `work` to completion. A caller that is already on this runtime polls `work` directly,
    /// which is faster than spawning it.
    ///
    /// # Errors
    ///
    /// A transient [`Error::Database`] if the runtime is shut down.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, `work` continues on a task and its result is discarded.
    pub fn run_to_end<F>(&self, work: F) -> impl Future<Output = Result<F::Output>> + Send
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        self.finish(Box::pin(work))
    }

    async fn finish<T: Send + 'static>(&self, work: Work<T>) -> Result<T> {
        if !self.is_current() {
            return self.spawn_boxed(work).await.map_err(interrupted);
        }
        let mut unfinished = SpawnOnDrop {
            work: Some(work),
            spawner: self,
        };
        poll_fn(|cx| {
            // Take the future out while polling it. If it panics, `SpawnOnDrop` must not spawn it.
            let Some(mut work) = unfinished.work.take() else {
                return std::task::Poll::Pending;
            };
            let polled = work.as_mut().poll(cx);
            unfinished.work = polled.is_pending().then_some(work);
            polled.map(Ok)
        })
        .await
    }
}

type Work<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A guard that spawns the unfinished future when dropped.
struct SpawnOnDrop<'s, T: Send + 'static> {
    work: Option<Work<T>>,
    spawner: &'s Spawner,
}

impl<T: Send + 'static> Drop for SpawnOnDrop<'_, T> {
    fn drop(&mut self) {
        if let Some(work) = self.work.take() {
            self.spawner.spawn_boxed(work);
        }
    }
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

fn interrupted(error: JoinError) -> Error {
    match error.try_into_panic() {
        Ok(panic) => resume_unwind(panic),
        Err(_) => Error::runtime_shut_down(),
    }
}

/// A handle to the runtime's thread. Dropping it stops the thread.
#[derive(Debug)]
struct Thread {
    runtime: Handle,
    stop: oneshot::Sender<()>,
    stopped: oneshot::Receiver<()>,
}

impl Thread {
    fn start(is_io_optional: bool) -> Result<Arc<Self>> {
        let fail = |error| Error::transient("the background thread did not start", error);
        let (stop, stopping) = oneshot::channel();
        let (has_stopped, stopped) = oneshot::channel();
        // Start the thread before building the runtime. Otherwise a failed spawn would drop the
        // runtime here, which panics in an async context.
        let (runtime_sender, runtime_receiver) = std::sync::mpsc::channel::<Runtime>();
        let run = move || {
            if let Ok(runtime) = runtime_receiver.recv() {
                runtime.block_on(stopping).ok();
                runtime.shutdown_background();
            }
            drop(has_stopped);
        };
        let thread = std::thread::Builder::new().name("alkstore".to_owned());
        thread.spawn(run).map_err(fail)?;
        let built = match Builder::new_current_thread().enable_all().build() {
            Err(_) if is_io_optional => Builder::new_current_thread().enable_time().build(),
            built => built,
        };
        let built = built.map_err(fail)?;
        let runtime = built.handle().clone();
        runtime_sender.send(built).ok();
        Ok(Arc::new(Self {
            runtime,
            stop,
            stopped,
        }))
    }

    fn spawner(self: Arc<Self>) -> Spawner {
        Spawner {
            runtime: self.runtime.clone(),
            thread: Some(self),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[rstest::rstest]
    #[tokio::test]
    async fn the_thread_ends_after_its_last_task(#[values(true, false)] closes: bool) {
        let background = Background::new();
        let spawner = background.spawner().expect("it starts");
        // A task that does not keep the thread alive ends with it.
        let until_the_end = spawner.handle().spawn(pending::<()>());
        let (send, receive) = oneshot::channel();
        let task = spawner.spawn(receive);
        drop(spawner);
        if closes {
            background.close().await
        } else {
            drop(background)
        }
        send.send(7).expect("the task is alive");
        assert_eq!(task.await.expect("it is not cut off"), Ok(7));
        assert!(until_the_end.await.expect_err("it ends").is_cancelled());
    }
}
