//! Reading from a job's error which steps its next attempt must retry. The worker writes these texts.

use crate::engine::{JobError, Step};

/// Ends the error of a step that `is_new` has guarded. It can't be another step under a new name, so a
/// revert may leave it out.
pub(crate) const INSERTED: &str = " (the step is new)";
/// Surround the retried step's name at the end of an error that doesn't begin with it.
pub(crate) const UNFINISHED: (&str, &str) = (" (step ", " is unfinished)");
/// Surround each further step, if several branches of `all` are unfinished. These come last.
pub(crate) const UNFINISHED_TOO: (&str, &str) = (" (step ", " is unfinished too)");
/// Ends a refusal, followed by the retried step's name. The refusal replaces the error that named it.
pub(crate) const RETRIED: &str = ". The last step that failed was ";

/// Returns the quoted names of the steps that a job's last error blames, except those that are stored.
///
/// A plain step's failure isn't stored, but the step may have taken effect. Only the error remembers it.
pub(crate) fn retried_steps(mut error: &str, stored: &[Step]) -> Vec<String> {
    let mut names = Vec::new();
    while let Some((rest, quoted)) =
        (error.strip_suffix(UNFINISHED_TOO.1)).and_then(|rest| rest.rsplit_once(UNFINISHED_TOO.0))
    {
        names.push(quoted);
        error = rest;
    }
    names.extend(first_retried_step(error));
    // A quote that ends in a backslash was cut off within the name.
    let is_whole = |quoted: &str| quoted.starts_with('"') && !quoted.ends_with("\\\"");
    let is_stored = |quoted: &str| (stored.iter()).any(|step| format!("{:?}", step.name) == quoted);
    names.retain(|quoted| is_whole(quoted) && !is_stored(quoted));
    names.into_iter().rev().map(str::to_owned).collect()
}

fn first_retried_step(error: &str) -> Option<&str> {
    let quoted = if error.starts_with(JobError::REFUSED_CHANGE) {
        error.rsplit_once(RETRIED)?.1
    } else if let Some(rest) = error.strip_suffix(UNFINISHED.1) {
        rest.rsplit_once(UNFINISHED.0)?.1
    } else {
        let rest = error.strip_prefix("step ").filter(|_| !is_blocked(error))?;
        &rest[..=rest.find("\": ")?]
    };
    (!error.ends_with(INSERTED)).then_some(quoted)
}

// The errors of a step that another one kept from starting.
pub(crate) const NOT_FINISHED: &str = "has failed or was dropped";
pub(crate) const ANOTHER_IS_RUNNING: &str = "another step is running; steps run one after the other, unless they are \
    branches of `all` in the handler's own task";

/// Returns whether an error says that a step couldn't start because of another.
fn is_blocked(error: &str) -> bool {
    error.contains(NOT_FINISHED) || error.contains(ANOTHER_IS_RUNNING)
}
