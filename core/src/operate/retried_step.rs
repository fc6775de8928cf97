//! Reading from a job's error which steps its next attempt must retry. The worker writes these texts.

use crate::engine::{EXPIRED, Job, JobError, Step};

/// Ends the error of a step that `is_new` has guarded. It can't be another step under a new name, so a
/// revert may leave it out.
pub(crate) const INSERTED: &str = " (the step is new)";
/// Surround the retried step's name at the end of an error that doesn't begin with it.
pub(crate) const UNFINISHED: (&str, &str) = (" (step ", " is unfinished)");
/// Surround each further step, if several branches of `all` are unfinished. These come last.
pub(crate) const UNFINISHED_TOO: (&str, &str) = (" (step ", " is unfinished too)");
/// Surround a list of all the steps at the start of an error. Nothing after it counts.
pub(crate) const SUMMARY: (&str, &str) = ("[unfinished steps: ", "] ");
/// Ends a refusal, followed by the retried step's name. The refusal replaces the error that named it.
pub(crate) const RETRIED: &str = ". The last step that failed was ";

/// Returns the quoted names of the steps that a job's last error blames, except those that are stored.
///
/// A plain step's failure isn't stored, but the step may have taken effect. Only the error remembers it.
pub(crate) fn retried_steps(mut error: &str, stored: &[Step]) -> Vec<String> {
    let mut names = Vec::new();
    if let Some(list) = error.strip_prefix(SUMMARY.0) {
        // The history may have cut the list off before its end.
        let list = match list.find("\"] ") {
            _ if !list.starts_with('"') => "",
            Some(end) => &list[..=end],
            None => list,
        };
        names.extend((list.split_inclusive("\", ")).map(|name| name.trim_end_matches(", ")));
    } else {
        while let Some((rest, quoted)) = (error.strip_suffix(UNFINISHED_TOO.1))
            .and_then(|rest| rest.rsplit_once(UNFINISHED_TOO.0))
        {
            names.push(quoted);
            error = rest;
        }
        names.extend(first_retried_step(error));
        names.reverse();
    }
    // A quote that ends in a backslash was cut off within the name.
    let is_whole = |quoted: &str| {
        let name = quoted
            .strip_prefix('"')
            .and_then(|rest| rest.strip_suffix('"'));
        name.is_some_and(|name| !name.ends_with('\\'))
    };
    let is_stored = |quoted: &str| (stored.iter()).any(|step| format!("{:?}", step.name) == quoted);
    names.retain(|quoted| is_whole(quoted) && !is_stored(quoted));
    names.into_iter().map(str::to_owned).collect()
}

/// Makes an error blame exactly these steps, whatever it says.
pub(crate) fn with_summary(error: &str, quoted: &[String]) -> String {
    let list = if quoted.is_empty() {
        "none".to_owned()
    } else {
        quoted.join(", ")
    };
    [SUMMARY.0, &list, SUMMARY.1, error].concat()
}

/// Makes an error blame the same steps once the history has cut it off. A workflow that expires only has that.
pub(crate) fn fit_for_history(error: String) -> String {
    let Some((end, _)) = error.char_indices().nth(JobError::MAX_CHARS) else {
        return error;
    };
    match retried_steps(&error, &[]) {
        steps if steps == retried_steps(&error[..end], &[]) => error,
        steps => with_summary(&error, &steps),
    }
}

/// Returns the error that names the steps which a dead workflow would have tried again.
pub(super) fn error_of_retried_step(dead: &Job) -> Option<&str> {
    let error = match dead.last_error.as_deref()? {
        EXPIRED => error_before_expiry(dead)?,
        error if dead.attempts >= dead.max_attempts => error,
        // A permanent failure leaves no doubt about its effect.
        _ => return None,
    };
    (!retried_steps(error, &[]).is_empty()).then_some(error)
}

/// An expiry replaces the handler's error, so we look for that in the history.
fn error_before_expiry(dead: &Job) -> Option<&str> {
    // A refusal only repeats the steps, and may be cut off before them.
    let last = dead.errors.iter().rfind(|error| {
        ![EXPIRED, JobError::LEASE_EXPIRED].contains(&&*error.message)
            && !error.message.starts_with(JobError::REFUSED_CHANGE)
    })?;
    Some(&last.message)
}

/// Keeps [`error_before_expiry`] from finding an error whose step the restarted workflow has yet to reach.
pub(super) fn mark_restart(dead: &Job, errors: &mut Vec<JobError>) {
    if dead.expires_at.is_some() {
        let restart = JobError {
            at: dead.died_at.unwrap_or(dead.created_at),
            message: "the workflow was restarted".to_owned(),
            ..JobError::default()
        };
        restart.append_to(errors);
    }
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

#[cfg(test)]
mod tests {
    use rstest::rstest;

    use super::*;

    #[rstest]
    #[case::reworded(r#"… (step "a" is unfinished)"#, &["a"])]
    #[case::branches(r#"step "a": … (step "b], " is unfinished too)"#, &["a", "b], "])]
    #[case::inserted(r#"step "a": … (the step is new)"#, &[])]
    #[case::split_within_a_name(r#"step "a": … (step "b (step " is unfinished too)"#, &["a"])]
    fn the_history_blames_the_same_steps(#[case] error: &str, #[case] steps: &[&str]) {
        let quoted = Vec::from_iter(steps.iter().map(|name| format!("{name:?}")));
        let error = fit_for_history(error.replace('…', &"é".repeat(600)));
        let kept = String::from_iter(error.chars().take(JobError::MAX_CHARS));
        assert_eq!(retried_steps(&error, &[]), quoted);
        assert_eq!(retried_steps(&kept, &[]), quoted);
    }

    #[test]
    fn a_list_that_is_cut_off_blames_its_whole_names() {
        let error = r#"[unfinished steps: "a", "b", "c"#;
        assert_eq!(retried_steps(error, &[]), [r#""a""#, r#""b""#]);
    }
}
