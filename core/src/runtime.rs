//! Tokio runtime checks, and helpers for timers and mutexes.

use std::panic::catch_unwind;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::runtime::Handle;

use crate::error::{Error, Result};

/// The cap on all timeouts: thirty years. Adding a longer duration to an `Instant` could overflow.
pub const LONGEST_WAIT: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

/// Locks a mutex, ignoring poisoning. Use it only for data that a panic can't leave inconsistent.
pub fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Checks that the caller runs in a Tokio runtime with a time driver, which this library and the
/// database drivers need. Engines call it when they open.
///
/// # Errors
///
/// [`Error::Database`] that says what is missing.
///
/// ```
/// use alkstore::engine::check_runtime;
///
/// assert!(check_runtime().is_err(), "there is no runtime here");
/// ```
pub fn check_runtime() -> Result<()> {
    const OPENING: &str = "a store cannot be opened here";
    if Handle::try_current().is_err() {
        return Err(Error::database(
            OPENING,
            "there is no Tokio runtime: open the store inside of one, \
             for example within `Runtime::block_on`",
        ));
    }
    // Tokio reports a missing time driver only by a panic.
    catch_unwind(|| drop(tokio::time::sleep(Duration::ZERO))).map_err(|_| {
        Error::database(
            OPENING,
            "the Tokio runtime has no time driver: build it with `enable_time` or `enable_all`",
        )
    })
}

/// Returns the caller's Tokio runtime. Without one, timers and connections panic.
///
/// # Errors
///
/// [`Error::Database`] outside of a runtime.
///
/// ```
/// use alkstore::engine::current_runtime;
///
/// assert!(current_runtime("claiming a job").is_err(), "there is no runtime here");
/// ```
pub fn current_runtime(operation: &str) -> Result<Handle> {
    Handle::try_current().map_err(|_| {
        Error::database(
            format!("{operation} failed"),
            "there is no Tokio runtime: call it inside of one",
        )
    })
}

/// Lets other tasks and timers run during a bulk operation.
///
/// An engine may run its statements on the calling thread, as SQLite does. Tokio's cooperative
/// budget would then only yield after dozens of chunks, each of which takes milliseconds.
pub(crate) async fn yield_between_chunks() {
    tokio::task::yield_now().await;
}

#[cfg(test)]
mod tests {
    use std::error::Error as _;

    use super::*;

    fn refusal() -> String {
        let error = check_runtime().expect_err("it is refused");
        error.source().map(ToString::to_string).unwrap_or_default()
    }

    #[test]
    fn a_missing_runtime_is_an_error() {
        assert!(refusal().contains("no Tokio runtime"), "{}", refusal());
    }

    #[test]
    fn a_missing_time_driver_is_an_error() {
        let bare = tokio::runtime::Builder::new_current_thread().build();
        let said = bare.expect("a runtime").block_on(async { refusal() });
        assert!(said.contains("no time driver"), "{said}");
    }

    #[test]
    fn a_whole_runtime_is_accepted() {
        let mut whole = tokio::runtime::Builder::new_current_thread();
        let whole = whole.enable_time().build().expect("a runtime");
        whole
            .block_on(async { check_runtime() })
            .expect("it is accepted");
    }
}
