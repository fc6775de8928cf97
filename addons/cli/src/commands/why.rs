//! The `why` command.

use alkstore::{BoxedStore, Job};
use alkstore_diagnosis::jobs::{NOT_FOUND_HINT, find};
use alkstore_diagnosis::privacy::Privacy;
use alkstore_diagnosis::why::{Action, Cause, explain};
use serde::Serialize;

use super::shell::Shell;
use super::terminal::{Output, escape};
use super::{NOT_FOUND, SUCCESS};
use crate::Result;

#[derive(Serialize)]
struct Explained {
    id: i64,
    queue: String,
    #[serde(flatten)]
    first: Advised,
    also: Vec<Advised>,
}

/// A cause, with the command that follows its advice.
#[derive(Serialize)]
struct Advised {
    #[serde(flatten)]
    cause: Cause,
    command: Option<String>,
    /// The command without `--yes`, which text shows so that a paste can't delete or repeat work.
    #[serde(skip)]
    unconfirmed: Option<String>,
}

pub(crate) async fn why(
    store: &BoxedStore,
    queue: Option<&str>,
    id_or_key: &str,
    output: &Output,
) -> Result<u8> {
    let mut answers = Vec::new();
    for job in find::by_id_or_key(store, queue, id_or_key).await? {
        let answer = explain(store, &job, Privacy::Shown).await?;
        let advise = |cause: Cause| {
            let with = |yes| {
                (cause.action.as_ref()).map(|action| command(&output.shell, &job, action, yes))
            };
            Advised {
                command: with(" --yes"),
                unconfirmed: with(""),
                cause,
            }
        };
        answers.push(Explained {
            id: job.id,
            queue: job.queue.clone(),
            first: advise(answer.cause),
            also: answer.also.into_iter().map(advise).collect(),
        });
    }
    if answers.is_empty() {
        eprintln!("alkstore: there is no job with this id or key; {NOT_FOUND_HINT}");
        return Ok(NOT_FOUND);
    }
    output.print(&answers, || {
        Vec::from_iter(answers.iter().map(show)).join("\n\n")
    })?;
    Ok(SUCCESS)
}

fn show(answer: &Explained) -> String {
    let mut lines = vec![format!("job {} in {}", answer.id, escape(&answer.queue))];
    let others = answer.also.iter().map(|other| ("Also: ", other));
    for (
        prefix,
        Advised {
            cause, unconfirmed, ..
        },
    ) in [("", &answer.first)].into_iter().chain(others)
    {
        lines.push(format!("{prefix}{}", escape(&cause.explanation)));
        lines.extend(cause.advice.map(str::to_owned));
        lines.extend(unconfirmed.iter().map(|command| format!("    {command}")));
    }
    lines.join("\n")
}

/// `yes` ends each command that has a preview.
fn command(shell: &Shell, job: &Job, action: &Action, yes: &str) -> String {
    let queue = job.queue.as_str();
    let id = job.id;
    match action {
        Action::RunNow => shell.command("run-now", &[queue, &id.to_string()], ""),
        Action::Requeue(dead) => shell.command("requeue", &[queue, &dead.to_string()], yes),
        Action::Purge => shell.command("purge", &[queue, &id.to_string()], yes),
        Action::Cancel { queue, id } => shell.command("cancel", &[queue, &id.to_string()], yes),
        Action::Restart(step) | Action::DiscardSignal(step) => {
            let discard = if matches!(action, Action::Restart(_)) {
                ""
            } else {
                " --discard-signals"
            };
            let flags = format!(" --id {id} --from-number {step} --dead-job {id}{discard}{yes}");
            shell.command("restart", &[queue], &flags)
        }
        // A value of the wrong type would fail the workflow. The placeholder isn't valid JSON, so
        // the command is refused until the user replaces it.
        Action::Signal(name) => {
            shell.command("signal", &[queue, name, "JSON"], &format!(" --id {id}"))
        }
        Action::Resume => shell.command("resume", &[queue], ""),
        Action::Policy(flag, value) => {
            shell.command("policy", &[queue], &format!(" {flag} {value}"))
        }
        Action::Ask(other) => shell.command("why", &[&other.to_string()], ""),
    }
}
