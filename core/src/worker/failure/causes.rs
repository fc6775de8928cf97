//! Converting any error into a [`Failure`], with its causes and the effect of a failure inside it.
//!
//! `Failure` can't implement `Error`, so it can't be a source itself. We find it in two ways. A boxed
//! failure has a [`Mark`] as its source. And an error that holds a failure in a field, without a source,
//! still prints it, so failures [report](note_printed) that while we format the error.

use std::cell::RefCell;
use std::error::Error;
use std::fmt::{self, Display};
use std::iter::successors;

use super::{Failure, Kind};
use crate::error::Escaped;
use crate::user_code;

/// A chain of sources may have a cycle. No real one comes near this length.
const MAX_CAUSES: usize = 1024;

pub(super) const NOT_RETRIED: &str = "it won't be retried";

tokio::task_local! {
    /// The failures that the error which we are formatting has printed.
    static PRINTED: RefCell<Vec<Failure>>;
}

/// A failure in a box. Boxes can only be downcast if they are `'static`, and transparent wrappers hide
/// them, but their sources can always be found. So the failure travels as the source.
#[derive(thiserror::Error)]
pub(super) struct Boxed(#[source] Mark);

impl Boxed {
    pub(super) fn new(failure: Failure) -> Self {
        Self(Mark(failure))
    }
}

impl Display for Boxed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(Mark(failure)) = self;
        note_printed(failure);
        f.write_str(failure.message())
    }
}

impl fmt::Debug for Boxed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(Mark(failure)) = self;
        note_printed(failure);
        fmt::Debug::fmt(failure.message(), f)
    }
}

/// The source of a [`Boxed`]. Whoever prints the whole chain sees the failure's effect here.
#[derive(thiserror::Error)]
struct Mark(Failure);

impl Mark {
    fn text(failure: &Failure) -> &'static str {
        match failure.kind {
            Kind::Permanent | Kind::Cancelled => NOT_RETRIED,
            _ => "try again later",
        }
    }
}

impl Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Self::text(&self.0))
    }
}

impl fmt::Debug for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Display::fmt(self, f)
    }
}

/// Records that `failure` is being printed. Does nothing outside [`describe`].
pub(super) fn note_printed(failure: &Failure) {
    let note = |printed: &RefCell<Vec<_>>| printed.borrow_mut().push(failure.clone());
    PRINTED.try_with(note).ok();
}

pub(super) fn describe(error: &dyn Error) -> Failure {
    let (mut text, mut inner) = print(error);
    for cause in successors(error.source(), |&cause| cause.source()).take(MAX_CAUSES) {
        if let Some(Mark(failure)) = cause.downcast_ref() {
            inner = Some(failure.clone());
            break;
        }
        // An error with a source may only mention a failure, as after a failed clean-up. So the last
        // one decides. This omits `#`, so that the cause doesn't append its own causes.
        let (cause, printed) = print(format_args!("{cause}"));
        inner = printed;
        // Many errors print their causes themselves. Ours also escape them.
        if !has_segment(&text, &cause) && !has_segment(&text, &Escaped(&cause).to_string()) {
            text = format!("{text}: {cause}");
        }
    }
    let Some(inner) = inner.filter(Failure::has_effect) else {
        return Failure::ordinary(text);
    };
    // An error that prints its own chain has printed the mark too. These are anyhow's two formats.
    for separator in [": ", "\n\nCaused by:\n    "] {
        let marked = [inner.message(), separator, Mark::text(&inner)].concat();
        text = text.replace(&marked, inner.message());
    }
    inner.map_message(|_| text)
}

/// Returns an error's message, and the failure that it ends with if it contains exactly one.
fn print(error: impl Display) -> (String, Option<Failure>) {
    let (text, mut printed) = PRINTED.sync_scope(RefCell::default(), || {
        (user_code::error_text(error), PRINTED.with(RefCell::take))
    });
    if is_task_panic(&text) {
        user_code::report_panic(&text);
    }
    printed.dedup();
    let only = printed.pop().filter(|_| printed.is_empty());
    let inner = only.filter(|failure| ends_with(&text, failure));
    (text, inner)
}

/// Returns whether at most a remark in brackets follows the failure. More text may name the real cause, as
/// in "A refused (…), and B timed out".
fn ends_with(text: &str, failure: &Failure) -> bool {
    let quoted = format!("{:?}", failure.message());
    let split = (text.rsplit_once(&quoted)).or_else(|| text.rsplit_once(failure.message()));
    split.is_some_and(|(_, rest)| {
        let mark = Mark::text(failure);
        let rest = rest.split_once(mark).map_or(rest, |(_, after)| after);
        matches!(rest, "" | "." | ")") || rest.starts_with(" (") && rest.ends_with(')')
    })
}

/// Recognizes Tokio's `JoinError` for a panic by its message, because the outermost error can't be downcast.
fn is_task_panic(text: &str) -> bool {
    let id_and_rest = text
        .strip_prefix("task ")
        .and_then(|rest| rest.split_once(' '));
    id_and_rest.is_some_and(|(id, rest)| id.parse::<u64>().is_ok() && rest.starts_with("panicked"))
}

/// Returns whether `text` has `cause` between separators. Elsewhere, the letters may be a coincidence,
/// as "404" is in "invoice 14045".
fn has_segment(text: &str, cause: &str) -> bool {
    let opens = |before: &str| {
        before.is_empty()
            || before.ends_with(": ")
            || before.trim_end_matches(' ').ends_with(['(', '\n'])
    };
    let closes = |after: &str| {
        let separators = [": ", "; ", ", ", ". ", " (", ")", "\n"];
        matches!(after, "" | ".") || separators.iter().any(|one| after.starts_with(one))
    };
    (text.match_indices(cause))
        .any(|(at, _)| opens(&text[..at]) && closes(&text[at + cause.len()..]))
}
