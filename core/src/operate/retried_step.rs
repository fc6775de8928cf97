//! Reading from a job's error which step its next attempt must retry. The worker writes these texts.

use crate::engine::{JobError, Step};

/// Ends the error of a step that `is_new` has guarded. It can't be another step under a new name, so a
/// revert may leave it out.
pub(crate) const INSERTED: &str = " (the step is new)";
/// Surround the retried step's name at the end of an error that doesn't begin with it.
pub(crate) const UNFINISHED: (&str, &str) = (" (step ", " is unfinished)");
/// Ends a refusal, followed by the retried step's name. The refusal replaces the error that named it.
pub(crate) const RETRIED: &str = ". The last step that failed was ";

/// Returns the quoted name of the step that a job's last error blames, unless it is stored.
///
/// A plain step's failure isn't stored, but the step may have taken effect. Only the error remembers it.
pub(crate) fn retried_step(error: &str, stored: &[Step]) -> Option<String> {
    let quoted = if error.starts_with(JobError::REFUSED_CHANGE) {
        error.rsplit_once(RETRIED)?.1
    } else if let Some(rest) = error.strip_suffix(UNFINISHED.1) {
        rest.rsplit_once(UNFINISHED.0)?.1
    } else {
        let rest = error.strip_prefix("step ").filter(|_| !is_blocked(error))?;
        &rest[..=rest.find("\": ")?]
    };
    // A quote that ends in a backslash was cut off within the name.
    let is_whole = quoted.starts_with('"') && !quoted.ends_with("\\\"");
    let is_stored = || (stored.iter()).any(|step| format!("{:?}", step.name) == quoted);
    (is_whole && !error.ends_with(INSERTED) && !is_stored()).then(|| quoted.to_owned())
}

// The errors of a step that another one kept from starting.
pub(crate) const NOT_FINISHED: &str = "has failed or was dropped";
pub(crate) const ANOTHER_IS_RUNNING: &str = "another step is running; steps run one after the other, unless they are \
    branches of `all` in the handler's own task";

/// Returns whether an error says that a step couldn't start because of another.
fn is_blocked(error: &str) -> bool {
    error.contains(NOT_FINISHED) || error.contains(ANOTHER_IS_RUNNING)
}
