//! The `request-cancel` command.

use alkstore::engine::Workflows as _;
use alkstore::{BoxedStore, CancelOutcome, JobState};
use alkstore_diagnosis::{label, sagas};
use serde_json::json;

use super::arguments::RequestCancel;
use super::job_table::JobTable;
use super::terminal::Output;
use super::{NOT_FOUND, SUCCESS};
use crate::Result;

pub(crate) async fn request_cancel(
    store: &BoxedStore,
    request: &RequestCancel,
    output: &Output,
) -> Result<u8> {
    let queue = label::queue(store, &request.queue)?;
    let workflow = request.workflow.in_queue(&queue);
    let mut saga_effect = None;
    if store.engine().has_runs()
        && let Some(job) = workflow.get().await?
    {
        saga_effect = sagas::request_effect(&job, &sagas::outline(store, &job).await?);
    }
    if !request.yes {
        let job = workflow.get().await?;
        let Some(job) =
            job.filter(|job| !matches!(job.state, JobState::Done | JobState::Cancelled))
        else {
            return Ok(not_found());
        };
        let state = job.state;
        let selected = [output.listed(job)];
        let table = JobTable::read(store, selected.to_vec()).await?;
        output.print(&selected, || {
            let shown = table.show(state);
            if let Some(effect) = saga_effect {
                return format!("{shown}\n\nthe request {effect}: add --yes to send it");
            }
            format!(
                "{shown}\n\nthis would ask the workflow to clean up and stop, or cancel the job at once \
                 if it is unclaimed and has no steps or signals: add --yes to do it"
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
            "the job is dead; after a requeue, a workflow runs until its next wait, and a plain job is cancelled",
        ),
        _ => (
            "requested",
            "a workflow sees the request at its current or next wait, if it has one; a job without steps or signals isn't retried",
        ),
    };
    output.print(&json!({ "outcome": outcome }), || {
        saga_effect.map_or_else(|| text.to_owned(), |effect| format!("the request {effect}"))
    })?;
    Ok(SUCCESS)
}

fn not_found() -> u8 {
    eprintln!("alkstore: no matching live or dead job in this queue");
    NOT_FOUND
}
