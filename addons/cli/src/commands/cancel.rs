//! The `cancel` command.

use alkstore::{BoxedStore, JobState};
use alkstore_diagnosis::bulk::{Action, BulkOpts, Report, Request, Selection};
use alkstore_diagnosis::{jobs, label, output, sagas};
use serde_json::json;

use super::arguments::Cancel;
use super::job_table::JobTable;
use super::terminal::{Output, warning_lines};
use super::{NOT_FOUND, SUCCESS, bulk};
use crate::Result;

pub(crate) async fn cancel(store: &BoxedStore, request: &Cancel, output: &Output) -> Result<u8> {
    if request.ids.is_empty() {
        in_bulk(store, request, output).await
    } else {
        by_id(store, request, output).await
    }
}

async fn in_bulk(store: &BoxedStore, cancel: &Cancel, output: &Output) -> Result<u8> {
    let opts = BulkOpts {
        is_dry_run: !cancel.yes,
        limit: cancel.limit.unwrap_or(u64::MAX),
        state: cancel.state.map(Into::into),
        ..BulkOpts::new(Action::Cancel)
    };
    let selection = Selection {
        group: cancel.group.as_deref(),
        error: cancel.error.as_deref(),
        ..Selection::default()
    };
    let request = Request {
        store,
        label: &cancel.queue,
        opts,
        selection,
    };
    let report = bulk::run(&request).await?;
    let (mut answer, text) = if cancel.yes {
        (
            json!({ "cancelled": report.totals.changed, "skipped": report.missed }),
            bulk::done(Action::Cancel, &report),
        )
    } else {
        let answer = json!({
            "matched": report.totals.changed,
            "workflows": report.workflows,
            "owing": report.sagas.owing,
            "in_doubt": report.sagas.in_doubt,
            "first_ids": bulk::first_ids(&report),
            "needs_pause": report.needs_pause,
        });
        output.note_beside_json(bulk::limit_remark(&request, &report).as_slice());
        (answer, bulk::preview(&request, &report, output).await?)
    };
    bulk::add_skipped(&mut answer, "skipped_by_reason", &report);
    output.print(&answer, || text)?;
    if cancel.yes {
        let remarks = bulk::remarks(&request, &report, output);
        if report.missed > 0 {
            return Err(format!(
                "skipped {}{}",
                output::jobs(report.missed),
                warning_lines(&remarks)
            )
            .into());
        }
        remarks.iter().for_each(|line| output.note(line));
    }
    Ok(SUCCESS)
}

async fn by_id(store: &BoxedStore, request: &Cancel, output: &Output) -> Result<u8> {
    let queue = label::queue(store, &request.queue)?;
    let mut unfinished = Vec::new();
    for id in &request.ids {
        let job = jobs::find::by_id(store, Some(&request.queue), *id).await?;
        // This command's JSON has the queue's name, not its label.
        let job = job.map(|job| jobs::find::labelled(job, queue.name().to_owned()));
        let job = job.filter(|job| {
            !matches!(
                job.state,
                JobState::Dead | JobState::Done | JobState::Cancelled
            )
        });
        unfinished.extend(job.map(|job| output.listed(job)));
    }
    let status = if unfinished.len() < request.ids.len() {
        NOT_FOUND
    } else {
        SUCCESS
    };
    if !request.yes {
        let table = JobTable::read(store, unfinished.clone()).await?;
        let mut report = Report::default();
        for job in &unfinished {
            report.count(job);
        }
        output.print(&unfinished, || {
            let shown = table.show(JobState::Pending);
            format!(
                "{shown}\n\nthis would cancel these jobs: add --yes to do it{}",
                warning_lines(&report.warnings(Action::Cancel))
            )
        })?;
        return Ok(status);
    }
    let mut cancelled = 0_u64;
    let mut spared = Vec::new();
    for job in &unfinished {
        if queue.cancel_running(job.id).await? {
            cancelled += 1;
        } else if let Some(reason) = sagas::why_spared(&queue, job.id).await? {
            spared.push(format!("did not cancel job {}\n{reason}", job.id));
        }
    }
    let text = || format!("cancelled {}", output::jobs(cancelled));
    output.print(&json!({ "cancelled": cancelled }), text)?;
    if !spared.is_empty() {
        return Err(spared.join("\n").into());
    }
    Ok(status)
}
