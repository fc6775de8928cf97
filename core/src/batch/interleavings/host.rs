//! Loom's mutexes and threads in place of the runtime's, and a clock that a test sets.

use std::cell::Cell;
use std::future::Future;
use std::ops::Add;
use std::sync::OnceLock;
use std::time::Duration;

use futures::FutureExt as _;
pub(super) use loom::sync::{Mutex, MutexGuard};
use tokio::time::error::Elapsed;

use crate::background::Background;
use crate::error::Result;

thread_local! {
    static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static STEP: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Sets how far the clock advances each time it is read. Timers never fire, whatever the value.
pub(super) fn set_step(step: Duration) {
    STEP.set(step);
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Instant(Duration);

impl Instant {
    pub(super) fn now() -> Self {
        NOW.set(NOW.get() + STEP.get());
        Self(NOW.get())
    }

    pub(super) fn saturating_duration_since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    pub(super) fn into_std(self) -> std::time::Instant {
        static START: OnceLock<std::time::Instant> = OnceLock::new();
        *START.get_or_init(std::time::Instant::now) + self.0
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0 + duration)
    }
}

pub(super) async fn sleep(_: Duration) {
    std::future::pending().await
}

pub(super) async fn timeout_at<T>(_: Instant, work: impl Future<Output = T>) -> Result<T, Elapsed> {
    Ok(work.await)
}

pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap()
}

/// Runs `task` on a new thread with a larger stack. Debug builds overflow loom's default stack.
pub(super) fn on_thread<F>(task: F) -> loom::thread::JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send,
{
    let task = Box::pin(task);
    let thread = loom::thread::Builder::new().stack_size(0x8000);
    thread.spawn(|| loom::future::block_on(task)).unwrap()
}

pub(super) type Id = ();

/// Runs each task on a thread of its own.
pub(super) struct Spawner;

pub(super) fn callers_runtime() -> Result<Spawner> {
    Ok(Spawner)
}

pub(super) fn background_runtime(_: &Background) -> Result<Spawner> {
    Ok(Spawner)
}

impl Spawner {
    pub(super) fn id(&self) -> Id {}

    pub(super) fn spawn(&self, task: impl Future + Send + 'static) -> impl Sized {
        on_thread(task.map(drop))
    }

    pub(super) fn poll_or_spawn(&self, task: impl Future + Send + 'static) {
        let mut task = Box::pin(task);
        if task.as_mut().now_or_never().is_none() {
            self.spawn(task);
        }
    }

    pub(super) async fn run_to_end(&self, task: impl Future + Send + 'static) -> Result<()> {
        self.poll_or_spawn(task);
        Ok(())
    }
}
