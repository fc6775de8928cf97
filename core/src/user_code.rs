//! Calls into the application's code, whose panics must not unwind into the library.

use std::any::Any;
use std::fmt::{Display, Write as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};

tokio::task_local! {
    /// Where a drain collects the first panic of its handlers. Their results won't do, because middleware
    /// can replace those, and a batch's result is discarded when its jobs are rerun alone.
    static FIRST_PANIC: Option<Arc<OnceLock<String>>>;
}

/// Runs `work`, and also returns the first message that it passed to [`report_panic`].
pub(crate) async fn with_first_panic<T>(work: impl Future<Output = T>) -> (T, Option<String>) {
    let first = Arc::default();
    let output = FIRST_PANIC.scope(Some(Arc::clone(&first)), work).await;
    (output, first.get().cloned())
}

/// Lets a task that is about to be spawned report to the caller's [`with_first_panic`].
pub(crate) fn reporting_panics<F: Future>(task: F) -> impl Future<Output = F::Output> {
    FIRST_PANIC.scope(FIRST_PANIC.try_with(Clone::clone).ok().flatten(), task)
}

/// Reports a caught panic. Does nothing outside [`with_first_panic`].
pub(crate) fn report_panic(text: &str) {
    if let Ok(Some(first)) = FIRST_PANIC.try_with(Clone::clone) {
        first.get_or_init(|| text.to_owned());
    }
}

/// Formats and drops an application error, even if its `Display` fails or panics, or its `Drop`
/// panics.
pub(crate) fn error_text(error: impl Display) -> String {
    let mut text = String::new();
    // If formatting panics, keep whatever it has written so far.
    let formatted = catch_unwind(AssertUnwindSafe(|| write!(text, "{error:#}")));
    drop_quietly(error);
    let reason = match formatted {
        Ok(Ok(())) => return text,
        Ok(Err(_)) => "the error could not be formatted".to_owned(),
        Err(panic) => format!("formatting the error panicked: {}", panic_text(panic)),
    };
    if text.is_empty() {
        reason
    } else {
        format!("{text} ({reason})")
    }
}

/// Returns the message of a panic and drops its payload.
pub(crate) fn panic_text(panic: Box<dyn Any + Send>) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    let text = text.unwrap_or("no message").to_owned();
    drop_quietly(panic);
    text
}

/// Drops an application value, catching any panic from its `Drop`.
pub(crate) fn drop_quietly<T>(value: T) {
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| drop(value))) {
        // Leak the panic payload, because dropping it could panic again.
        std::mem::forget(panic);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fmt;

    struct Evil {
        said: &'static str,
        panics: bool,
    }

    impl Display for Evil {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str(self.said)?;
            assert!(!self.panics, "while formatting");
            Err(fmt::Error)
        }
    }

    impl Drop for Evil {
        fn drop(&mut self) {
            std::panic::panic_any(Again);
        }
    }

    /// A payload that panics when it is dropped.
    struct Again;

    impl Drop for Again {
        fn drop(&mut self) {
            if !std::thread::panicking() {
                std::panic::panic_any(Self);
            }
        }
    }

    #[test]
    fn an_error_that_cannot_be_shown_has_a_text() {
        let text = |said, panics| error_text(Evil { said, panics });
        assert_eq!(text("", false), "the error could not be formatted");
        assert_eq!(
            text("so far", false),
            "so far (the error could not be formatted)"
        );
        assert!(text("", true).ends_with("panicked: while formatting"));
        assert_eq!(error_text("plain"), "plain");
    }

    #[test]
    fn a_panic_has_a_text_whatever_its_payload() {
        assert_eq!(panic_text(Box::new("text")), "text");
        assert_eq!(panic_text(Box::new(String::from("made"))), "made");
        assert_eq!(panic_text(Box::new(Again)), "no message");
    }
}
