//! The `signal` command.

use alkstore::{BoxedStore, SignalOutcome};
use alkstore_diagnosis::requests::{SIGNAL_NOT_SENT, SIGNAL_SENT, SIGNAL_STORED};
use alkstore_diagnosis::{label, payload};
use serde_json::json;

use super::arguments::NewSignal;
use super::terminal::Output;
use super::{NOT_FOUND, SUCCESS};
use crate::Result;

pub(crate) async fn signal(store: &BoxedStore, new: &NewSignal, output: &Output) -> Result<u8> {
    let queue = label::queue(store, &new.queue)?;
    let value = payload::parse(&new.value, super::shell::JSON_STRING)?;
    let workflow = new.workflow.in_queue(&queue);
    let (is_dead, text) = match workflow.signal_untyped(&new.name, &value).await? {
        SignalOutcome::Live => (false, SIGNAL_SENT),
        SignalOutcome::Dead => (true, SIGNAL_STORED),
        _ => {
            eprintln!("alkstore: {SIGNAL_NOT_SENT}");
            return Ok(NOT_FOUND);
        }
    };
    output.print(&json!({ "sent": true, "dead": is_dead }), || {
        text.to_owned()
    })?;
    Ok(SUCCESS)
}
