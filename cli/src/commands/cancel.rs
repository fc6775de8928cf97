//! The `cancel` command.

use alkstore::{BoxedStore, JobState};
use serde_json::json;

use super::arguments::Cancel;
use super::change::progress;
use super::job_table::JobTable;
use super::terminal::{Output, warning_lines};
use super::{NOT_FOUND, SUCCESS};
use crate::selection::{Filter, Matches, pause_warning};
use crate::{Result, jobs, label, output, sagas};

pub(crate) async fn cancel(store: &BoxedStore, request: &Cancel, output: &Output) -> Result<u8> {
    if request.ids.is_empty() {
        in_bulk(store, request, output).await
    } else {
        by_id(store, request, output).await
    }
}

async fn in_bulk(store: &BoxedStore, request: &Cancel, output: &Output) -> Result<u8> {
    let queue = label::queue(store, &request.queue)?;
    let filter = Filter {
        group: request.group.as_deref(),
        error: request.error.as_deref(),
    };
    let progress = progress(if request.yes { "cancelled" } else { "found" });
    let mut matches = Matches::default();
    let limit = request.limit.unwrap_or(u64::MAX);
    let mut cancel = queue
        .cancel_where(|job| {
            let is_match = filter.matches(job);
            if is_match {
                matches.add(job);
            }
            is_match
        })
        .limit(limit)
        .on_progress(move |counts| progress.set_position(counts.cancelled));
    if let Some(state) = request.state {
        cancel = cancel.state(state.into());
    }
    if request.yes {
        let counts = cancel.run().await?;
        output.print(&counts, || {
            format!("cancelled {}", output::jobs(counts.cancelled))
        })?;
        if counts.skipped > 0 {
            let skipped = output::jobs(counts.skipped);
            let mut error =
                format!("skipped {skipped} that stayed locked or kept changing: try again");
            if matches.sagas.in_doubt > 0 {
                error = format!("{error}\n{}", sagas::SPARED);
            }
            return Err(error.into());
        }
        return Ok(SUCCESS);
    }
    let count = cancel.dry_run().await?.cancelled;
    let examples = JobTable::of_examples(store, &queue, &matches.examples).await?;
    let pause = pause_warning(&queue, request.state.map(Into::into)).await?;
    let ids = Vec::from_iter(matches.examples.iter().map(|job| job.id));
    let answer = json!({
        "matched": count,
        "workflows": matches.workflows,
        "owing": matches.sagas.owing,
        "in_doubt": matches.sagas.in_doubt,
        "first_ids": ids,
        "needs_pause": pause.is_some(),
    });
    output.print(&answer, || {
        let shown = examples.show(JobState::Pending);
        let pause = pause.map(|text| format!("\n{text}")).unwrap_or_default();
        format!(
            "{shown}\n\nthis would cancel {}: add --yes to do it{pause}{}",
            output::jobs(count),
            warning_lines(&matches.warnings())
        )
    })?;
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
        let mut matches = Matches::default();
        for job in &unfinished {
            matches.add(job);
        }
        output.print(&unfinished, || {
            let shown = table.show(JobState::Pending);
            format!(
                "{shown}\n\nthis would cancel these jobs: add --yes to do it{}",
                warning_lines(&matches.warnings())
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
