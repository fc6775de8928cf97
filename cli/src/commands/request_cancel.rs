//! The `request-cancel` command.

use alkstore::{BoxedStore, CancelOutcome, JobState};
use serde_json::json;

use super::arguments::RequestCancel;
use super::jobs::job_table;
use super::terminal::Output;
use super::{NOT_FOUND, SUCCESS};
use crate::{Result, label};

pub(crate) async fn request_cancel(
    store: &BoxedStore,
    request: &RequestCancel,
    output: &Output,
) -> Result<u8> {
    let queue = label::queue(store, &request.queue)?;
    let workflow = request.workflow.in_queue(&queue);
    if !request.yes {
        let job = workflow.get().await?;
        let Some(job) =
            job.filter(|job| !matches!(job.state, JobState::Done | JobState::Cancelled))
        else {
            return Ok(not_found());
        };
        let state = job.state;
        let selected = [output.listed(job)];
        let waits = store.waits(&selected).await?;
        output.print(&selected, || {
            let shown = job_table(&selected, &waits, state);
            format!(
                "{shown}\n\nthis would ask the workflow to clean up and stop, or cancel the job at once \
                 if it is unclaimed and has no steps: add --yes to do it"
            )
        })?;
        return Ok(SUCCESS);
    }
    let (outcome, text) = match workflow.request_cancel().await? {
        CancelOutcome::NotFound => return Ok(not_found()),
        CancelOutcome::Cancelled => (
            "cancelled",
            "cancelled the job immediately, because it hadn't started any steps",
        ),
        CancelOutcome::Dead => (
            "dead",
            "the job is dead; after a requeue it will run until its next wait, if it has one",
        ),
        _ => (
            "requested",
            "the job will see the request at its current or next wait, if it has one",
        ),
    };
    output.print(&json!({ "outcome": outcome }), || text.to_owned())?;
    Ok(SUCCESS)
}

fn not_found() -> u8 {
    eprintln!("alkstore: no matching live or dead job in this queue");
    NOT_FOUND
}
