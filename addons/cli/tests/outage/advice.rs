//! Turns the output of `doctor` and `why` into command lines. Knows their syntax, but no cures.

use fastrand::Rng;
use serde_json::Value;

use crate::simulation::Unfinished;
use crate::world::outage_in;

/// The other commands only show something, or need a value that the operator doesn't have.
const REPAIRS: [&str; 5] = ["run-now", "restart", "requeue", "purge", "cancel"];

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns whether a finding or an answer lists this job.
pub(crate) fn names(output: &Value, id: i64) -> bool {
    let mut jobs = output["jobs"].as_array().into_iter().flatten();
    jobs.any(|job| *job == id || job["id"] == id)
}

fn repair_verb(command: &str) -> Option<&str> {
    let verb = command.strip_prefix("alkstore ")?.split(' ').next()?;
    REPAIRS.contains(&verb).then_some(verb)
}

/// Adds `--yes` where the command would otherwise only print a preview.
fn confirm(command: &str) -> String {
    let has_preview = repair_verb(command) != Some("run-now") || command.contains("--retrying");
    if has_preview && !command.contains("--yes") {
        format!("{command} --yes")
    } else {
        command.to_owned()
    }
}

/// Returns the first repair that `why` prints.
pub(crate) fn from_why(answer: &Value) -> Option<String> {
    let also = answer["also"].as_array().into_iter().flatten();
    let mut commands = [answer]
        .into_iter()
        .chain(also)
        .map(|cause| text(&cause["command"]));
    commands
        .find(|command| repair_verb(command).is_some())
        .map(confirm)
}

/// Returns the first repair in a finding's advice, or either one if it says "`A`, or `B`" without a condition.
pub(crate) fn from_doctor<'f>(finding: &'f Value, rng: &mut Rng) -> Option<&'f str> {
    let advice = text(&finding["advice"]);
    let mut parts = advice.split('`');
    let first = parts.find(|part| repair_verb(part).is_some())?;
    let has_condition = advice
        .split(' ')
        .any(|word| matches!(word, "if" | "unless"));
    let has_choice = !has_condition && parts.next().is_some_and(|words| words.starts_with(", or "));
    let second = parts
        .next()
        .filter(|part| has_choice && repair_verb(part).is_some());
    second.filter(|_| rng.bool()).or(Some(first))
}

/// Adapts `doctor`'s command to any job that it named. A command without an id
/// selects by error, as in the guide's outage recipe.
pub(crate) fn fill_in(template: &str, example: &Unfinished) -> String {
    let verb = repair_verb(template).unwrap_or_default();
    let mut words = vec!["alkstore", verb, &example.job.queue];
    words.extend(
        template
            .split(' ')
            .skip(2)
            .filter(|word| word.starts_with("--") && *word != "--all"),
    );
    let id = example.job.id.to_string();
    let outage = example.error.as_deref().and_then(outage_in);
    if template.split(' ').any(|word| word.parse::<i64>().is_ok()) {
        words.push(&id);
    } else if let Some(outage) = &outage {
        words.extend(["--error", outage]);
    } else if verb == "requeue" {
        words.push("--all");
    }
    confirm(&words.join(" "))
}
