//! Writing to stdout and stderr.

use std::cell::RefCell;
use std::io::{self, ErrorKind, Write as _, stdout};

use super::escape_message;
use crate::{BoxError, Result};

pub(crate) fn print_note(text: &str) {
    // A closed stderr is no reason to stop halfway through a change.
    writeln!(io::stderr(), "{}", escape_message(text)).ok();
}

tokio::task_local! {
    static CAPTURED: RefCell<String>;
}

/// Returns what a command prints, instead of writing it to stdout.
pub(crate) async fn capture<T>(command: impl Future<Output = T>) -> (T, String) {
    let run = async { (command.await, CAPTURED.with(RefCell::take)) };
    CAPTURED.scope(RefCell::default(), run).await
}

pub(crate) fn print(line: &str) -> Result<()> {
    let captured = CAPTURED.try_with(|text| text.borrow_mut().extend([line, "\n"]));
    Ok(captured.or_else(|_| writeln!(stdout().lock(), "{line}"))?)
}

/// Returns whether the error is a broken pipe, as when output is piped to `head`.
pub(crate) fn is_broken_pipe(error: &BoxError) -> bool {
    error
        .downcast_ref::<io::Error>()
        .is_some_and(|error| error.kind() == ErrorKind::BrokenPipe)
}
