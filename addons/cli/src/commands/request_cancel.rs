//! The `request-cancel` command.

use alkstore::{BoxedStore, CancelOutcome, JobState};
use alkstore_diagnosis::label;
use alkstore_diagnosis::requests::{Effect, NOTHING_TO_CANCEL};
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
    if !request.yes {
        let job = workflow.get().await?;
        let Some(job) =
            job.filter(|job| !matches!(job.state, JobState::Done | JobState::Cancelled))
        else {
            return Ok(not_found());
        };
        let (state, saga_effect) = (job.state, Effect::foresee(store, &workflow).await?);
        let selected = [output.listed(job)];
        let table = JobTable::read(store, selected.to_vec()).await?;
        output.print(&selected, || {
            let shown = table.show(state);
            if let Some(effect) = saga_effect {
                return format!("{shown}\n\n{}: add --yes to send it", effect.text());
            }
            format!(
                "{shown}\n\nthis would ask the workflow to clean up and stop, or cancel the job at once \
                 if it is unclaimed, has begun no step and has no signals: add --yes to do it"
            )
        })?;
        return Ok(SUCCESS);
    }
    let Some((outcome, effect)) = Effect::request(store, &workflow).await? else {
        return Ok(not_found());
    };
    let outcome = match outcome {
        CancelOutcome::Cancelled => "cancelled",
        CancelOutcome::Dead => "dead",
        CancelOutcome::TooLate => "too_late",
        _ => "requested",
    };
    output.print(&json!({ "outcome": outcome }), || effect.text().to_owned())?;
    Ok(SUCCESS)
}

fn not_found() -> u8 {
    eprintln!("alkstore: {NOTHING_TO_CANCEL}");
    NOT_FOUND
}
