//! The `doctor` command.

use alkstore::BoxedStore;
use alkstore_diagnosis::doctor::{Command, Finding, NamedJob, count_problems, examine_expecting};
use alkstore_diagnosis::privacy::Privacy;
use serde::Serialize;

use super::arguments::Doctor;
use super::shell::{Shell, quote};
use super::terminal::{Output, table};
use super::{FINDINGS, SUCCESS};
use crate::Result;

#[derive(Serialize)]
struct Row<'f> {
    #[serde(flatten)]
    finding: &'f Finding,
    advice: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    command: Option<String>,
}

fn for_shell(shell: &Shell, command: &Command) -> String {
    let flags = String::from_iter(command.flag.map(|flag| format!(" {flag}")));
    let arguments = Vec::from_iter(command.arguments.iter().map(String::as_str));
    shell.command(command.name, &arguments, &flags)
}

/// Returns a finding's advice, with commands that are ready to paste.
fn advice(shell: &Shell, finding: &Finding) -> String {
    let parts = finding
        .advice
        .split('`')
        .map(|part| match part.strip_prefix("alkstore ") {
            Some(template) => fill_in(shell, template, finding),
            None => part.to_owned(),
        });
    Vec::from_iter(parts).join("`")
}

/// Replaces the placeholders in a command such as `jobs QUEUE --dead`, whose flags come last.
fn fill_in(shell: &Shell, template: &str, finding: &Finding) -> String {
    let value = |word: &str| {
        let value = match word {
            "QUEUE" => finding.queue.clone(),
            "ID" => finding.jobs.first().map(|job| job.id.to_string()),
            "FAN_IN" => finding.fan_in.map(|id| id.to_string()),
            _ => Some(word.to_owned()),
        };
        debug_assert!(value.is_some(), "no {word} in {finding:?}");
        value.unwrap_or_else(|| word.to_owned())
    };
    let (start, flags) = template.split_at(template.find(" --").unwrap_or(template.len()));
    let (name, arguments) = start.split_once(' ').unwrap_or((start, ""));
    let arguments = Vec::from_iter(arguments.split_whitespace().map(value));
    let flags = flags
        .split_whitespace()
        .map(|word| match word.split_once('=') {
            Some((flag, placeholder)) => format!(" {flag}={}", quote(&value(placeholder))),
            None => format!(" {}", value(word)),
        });
    let arguments = Vec::from_iter(arguments.iter().map(String::as_str));
    shell.command(name, &arguments, &String::from_iter(flags))
}

pub(crate) async fn doctor(store: &BoxedStore, request: &Doctor, output: &Output) -> Result<u8> {
    let privacy = if request.hide_data {
        Privacy::Hidden
    } else {
        Privacy::Shown
    };
    let findings = examine_expecting(store, privacy, &request.expected.expect_deaths).await?;
    let rows = Vec::from_iter(findings.iter().map(|finding| {
        Row {
            finding,
            advice: advice(&output.shell, finding),
            command: finding
                .command
                .as_ref()
                .map(|command| for_shell(&output.shell, command)),
        }
    }));
    output.print(&rows, || {
        let rows = rows.iter().map(|row| {
            let one = row.finding;
            let prefix = match (one.is_hint, one.is_urgent) {
                (true, _) => "hint: ",
                (false, true) => "urgent: ",
                (false, false) => "",
            };
            [
                one.subject.clone(),
                format!("{prefix}{}", one.finding),
                match &one.sql {
                    Some(sql) => format!("{}: {sql}", row.advice),
                    None => row.advice.clone(),
                },
                Vec::from_iter(one.jobs.iter().map(NamedJob::name)).join(", "),
                row.command.clone().unwrap_or_default(),
            ]
        });
        let headings = ["subject", "finding", "advice", "jobs", "command"];
        table(headings, &[], rows.collect(), "nothing found")
    })?;
    Ok(if count_problems(&findings) == 0 {
        SUCCESS
    } else {
        FINDINGS
    })
}
