//! The `run-now` command.

use alkstore::{BoxedStore, RunNowOutcome};
use alkstore_diagnosis::bulk::{Action, BulkOpts};
use alkstore_diagnosis::{label, repair};
use serde_json::json;

use super::arguments::RunNow;
use super::terminal::Output;
use super::{NOT_FOUND, SUCCESS, bulk};
use crate::Result;

pub(crate) async fn run_now(store: &BoxedStore, request: &RunNow, output: &Output) -> Result<u8> {
    if request.retrying {
        let error = request.error.as_deref();
        let opts = BulkOpts {
            is_dry_run: !request.yes,
            ..BulkOpts::new(Action::RunNow)
        };
        return bulk::repair(store, &request.queue, opts, error, output).await;
    }
    let queue = label::queue(store, &request.queue)?;
    let outcome = match request.address().in_queue(&queue).get().await? {
        Some(job) => queue.run_now(job.id).await?,
        None => RunNowOutcome::NotFound,
    };
    let message = repair::run_now_message(outcome);
    match outcome {
        RunNowOutcome::Ready | RunNowOutcome::NotDelayed => {
            let changed = outcome == RunNowOutcome::Ready;
            output.print(&json!({ "changed": changed }), || message.to_owned())?;
            Ok(SUCCESS)
        }
        RunNowOutcome::NotFound => {
            eprintln!("alkstore: {message}");
            Ok(NOT_FOUND)
        }
        _ => Err(message.into()),
    }
}
