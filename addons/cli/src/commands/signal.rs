//! The `signal` command.

use alkstore::BoxedStore;
use alkstore_diagnosis::workflows::SIGNAL_NOT_SENT;
use alkstore_diagnosis::{label, payload};
use serde_json::json;

use super::arguments::NewSignal;
use super::terminal::Output;
use super::{NOT_FOUND, SUCCESS};
use crate::Result;

pub(crate) async fn signal(store: &BoxedStore, new: &NewSignal, output: &Output) -> Result<u8> {
    let queue = label::queue(store, &new.queue)?;
    let value = payload::parse(&new.value)?;
    #[expect(
        deprecated,
        reason = "the handle would signal a dead workflow, and needs workflow control"
    )]
    let is_sent = match (&new.workflow.key, new.workflow.id) {
        (Some(key), _) => queue.signal_unique(key, &new.name, &value).await?,
        (None, id) => queue.signal(id.unwrap_or(0), &new.name, &value).await?,
    };
    if !is_sent {
        eprintln!("alkstore: {SIGNAL_NOT_SENT}");
        return Ok(NOT_FOUND);
    }
    output.print(&json!({ "sent": true }), || "sent the signal".to_owned())?;
    Ok(SUCCESS)
}
