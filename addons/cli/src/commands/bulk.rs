//! Running a bulk operation and printing its result. Each command keeps its own JSON, which scripts rely on.

use std::ops::ControlFlow;

use alkstore::__tools::SkipReason;
use alkstore::{BoxedStore, JobState};
use alkstore_diagnosis::bulk::{Action, BulkOpts, Report, Request, Selection, verbs};
use alkstore_diagnosis::{label, output};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Map, Value, json};

use super::SUCCESS;
use super::job_table::JobTable;
use super::shell::quote;
use super::terminal::{Output, table, warning_lines};
use crate::Result;

const MAX_PRINTED_IDS: usize = 200;

/// `run-now --retrying` and `restart --failed`.
pub(crate) async fn repair(
    store: &BoxedStore,
    label: &str,
    opts: BulkOpts,
    error: Option<&str>,
    output: &Output,
) -> Result<u8> {
    let (action, yes) = (opts.action, !opts.is_dry_run);
    let request = Request {
        store,
        label,
        opts,
        selection: Selection {
            error,
            ..Selection::default()
        },
    };
    let report = run(&request).await?;
    let text = if yes {
        done(action, &report) + &warning_lines(&remarks(&request, &report, output))
    } else {
        preview(&request, &report, output).await?
    };
    let mut answer = json!({
        "dry_run": !yes,
        "examined": report.totals.examined,
        "changed": report.totals.changed,
        "skipped": {},
        "skipped_ids": {},
        "replays_failure": report.replays_failure,
        "has_death_handler": report.has_death_handler,
        "first_ids": first_ids(&report),
    });
    add_skipped(&mut answer, "skipped", &report);
    output.print(&answer, || text)?;
    Ok(SUCCESS)
}

pub(super) async fn run(request: &Request<'_>) -> Result<Report> {
    let spinner = ProgressBar::new_spinner().with_style(ProgressStyle::with_template(
        "{spinner} {pos} examined, {per_sec}",
    )?);
    let on_page = |examined| {
        spinner.set_position(examined);
        ControlFlow::Continue(())
    };
    request.run_from(Report::default(), &on_page).await
}

pub(super) fn first_ids(report: &Report) -> Vec<i64> {
    report.examples.iter().map(|job| job.id).collect()
}

/// If jobs were skipped, adds their counts by reason as `field`, and the first of their ids.
pub(super) fn add_skipped(answer: &mut Value, field: &str, report: &Report) {
    let (mut counts, mut ids) = (Map::new(), Map::new());
    for (reason, jobs) in &report.totals.skipped {
        let (text, _) = report.describe(*reason);
        counts.insert(text.to_owned(), json!(jobs.count));
        ids.insert(text.to_owned(), json!(jobs.first_ids));
    }
    if !counts.is_empty() {
        answer[field] = counts.into();
        answer["skipped_ids"] = ids.into();
    }
}

pub(super) fn done(action: Action, report: &Report) -> String {
    format!(
        "{} {}",
        verbs(action).1.to_lowercase(),
        output::jobs(report.totals.changed)
    )
}

pub(super) async fn preview(
    request: &Request<'_>,
    report: &Report,
    output: &Output,
) -> Result<String> {
    let action = request.opts.action;
    let changed = report.totals.changed;
    let (state, jobs) = match action {
        Action::Purge if request.opts.is_history => (JobState::Done, output::jobs(changed)),
        Action::Cancel | Action::RunNow => (JobState::Pending, output::jobs(changed)),
        Action::Restart
            if report
                .examples
                .iter()
                .any(|job| job.state != JobState::Dead) =>
        {
            (JobState::Pending, output::jobs(changed))
        }
        _ if action == Action::Restart || changed == 0 => (JobState::Dead, output::jobs(changed)),
        _ if changed > report.examples.len() as u64 => {
            (JobState::Dead, "these jobs and others".to_owned())
        }
        _ => (JobState::Dead, "these jobs".to_owned()),
    };
    let queue = label::queue(request.store, request.label)?;
    let examples = JobTable::of_examples(request.store, &queue, &report.examples).await?;
    let errors = report.error_counts().into_iter();
    let errors = Vec::from_iter(errors.map(|(text, count)| [count.to_string(), text]));
    let errors =
        (!errors.is_empty()).then(|| format!("\n\n{}", table(["jobs", "error"], &[0], errors, "")));
    Ok(format!(
        "{}{}\n\nthis would {} {jobs}: add --yes to do it{}",
        examples.show(state),
        errors.unwrap_or_default(),
        verbs(action).0.to_lowercase(),
        warning_lines(&remarks(request, report, output))
    ))
}

/// Returns the lines that say what was skipped and what to watch out for.
pub(super) fn remarks(request: &Request<'_>, report: &Report, output: &Output) -> Vec<String> {
    let mut lines = Vec::new();
    for (reason, jobs) in &report.totals.skipped {
        let (text, advice) = report.describe(*reason);
        let names = Vec::from_iter(jobs.first_ids.iter().map(|id| format!("job {id}"))).join(", ");
        let others = if jobs.count > jobs.first_ids.len() as u64 {
            " and others"
        } else {
            ""
        };
        lines.push(format!("{} skipped: {text} ({names}{others})", jobs.count));
        lines.extend(advice.map(|advice| format!("    {advice}")));
    }
    if report.risky() > 0 {
        lines.push("If it is safe to run such jobs anyway, add --accept-risks.".to_owned());
    }
    if report.is_history && request.opts.limit > 0 && report.matched() == 0 {
        lines.push(format!("No history matches in {}. Check the name and the filters. History that is past its retention needs `alkstore sweep`.", request.label));
    }
    if request.opts.action == Action::Purge
        && !report.is_history
        && report.totals.skipped.contains_key(&SkipReason::NotDead)
    {
        lines.push("To purge a done or cancelled job, add --history.".to_owned());
    }
    let BulkOpts {
        action, is_dry_run, ..
    } = request.opts;
    // After a deletion, it is too late for warnings.
    if is_dry_run || !matches!(action, Action::Cancel | Action::Purge) {
        lines.extend(report.warnings(action));
    }
    lines.extend(
        (report.replays_failure > 0)
            .then(|| stored_failures(request, report.replays_failure, output)),
    );
    lines.extend(limit_remark(request, report));
    lines
}

/// A preview and its confirmation each select their jobs afresh, so this says how to change only the previewed ones.
pub(super) fn limit_remark(request: &Request<'_>, report: &Report) -> Option<String> {
    let opts = request.opts;
    let has_limit = opts.limit < u64::MAX && request.selection.ids.is_empty();
    if !opts.is_dry_run || !has_limit || report.totals.changed == 0 {
        return None;
    }
    let risk = "If jobs arrive or change state before you add --yes, the limit can select others.";
    let mut ids = report.plan.ids().to_vec();
    if ids.len() > MAX_PRINTED_IDS {
        return Some(risk.to_owned());
    }
    if opts.is_history {
        ids.sort_unstable();
    }
    let ids = Vec::from_iter(ids.iter().map(i64::to_string)).join(" ");
    // An id also matches a job that a worker has started since.
    let pause = if opts.action == Action::Cancel {
        "\nPause the queue first, or a job that starts meanwhile is cancelled while it runs."
    } else {
        ""
    };
    Some(format!(
        "{risk} To take only the previewed jobs, replace --limit and the filters with their ids: {ids}{pause}"
    ))
}

fn stored_failures(request: &Request<'_>, count: u64, output: &Output) -> String {
    let (workflows, cure) = match request.opts.action {
        Action::Requeue => ("that died of a failed step", "A requeue"),
        _ => ("with a failed step", "Running them"),
    };
    let when = if request.opts.is_dry_run {
        "Instead"
    } else {
        "Once they have failed again"
    };
    let filter = request
        .selection
        .error
        .map(|text| format!(" --error={}", quote(text)));
    let flags = format!(" --failed{}", filter.unwrap_or_default());
    format!(
        "Workflows {workflows}: {count}. {cure} replays the stored failure without trying the step again. \
         {when}, run: {}",
        output.shell.command("restart", &[request.label], &flags)
    )
}
