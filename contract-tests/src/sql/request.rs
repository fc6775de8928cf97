//! The call of the API that a call in SQL stands for.

use alkstore::{Engine, EnqueueOpts, Error, OnConflict, QueueOpts, Result, Store};
use serde_json::value::RawValue;

use super::{SqlCall, SqlValue};

/// The arguments of a call in the types of the API.
pub(crate) struct Request<'c> {
    pub(crate) is_append: bool,
    /// Name of the queue or stream.
    pub(crate) name: &'c str,
    pub(crate) payload: &'c RawValue,
    /// Key of the unique job or of the event.
    pub(crate) key: Option<&'c str>,
    pub(crate) on_conflict: OnConflict,
    pub(crate) queue: QueueOpts,
    pub(crate) opts: EnqueueOpts,
    pub(crate) wake: bool,
}

impl<'c> Request<'c> {
    /// Fails for arguments that these types cannot express.
    pub(crate) fn parse(call: &'c SqlCall) -> Result<Self> {
        use SqlValue::{Boolean, Integer, Text};
        let (mut queue, mut opts) = (QueueOpts::default(), EnqueueOpts::default());
        let (mut name, mut payload, mut key) = ("", RawValue::NULL, None);
        let (mut on_conflict, mut wake) = (OnConflict::Keep, true);
        for (&argument, value) in &call.arguments {
            let invalid = || Error::database("an argument is invalid", argument);
            match (argument, value) {
                ("queue" | "stream", Text(text)) => name = text,
                ("unique_key" | "key", Text(text)) => key = Some(&**text),
                ("payload", Text(text)) => {
                    payload = serde_json::from_str(text).map_err(|_| invalid())?
                }
                ("headers", Text(text)) => {
                    opts.headers = serde_json::from_str(text).map_err(|_| invalid())?
                }
                ("on_conflict", Text(text)) if call.arguments.contains_key("unique_key") => {
                    on_conflict = match &**text {
                        "keep" => OnConflict::Keep,
                        "replace" => OnConflict::Replace,
                        "run_again" => OnConflict::RunAgain,
                        _ => return Err(invalid()),
                    };
                }
                ("group_key", Text(text)) => opts.group = Some(text.clone()),
                ("delay_s", &Integer(n)) => opts.delay = Some(n),
                ("run_at", &Integer(n)) => opts.run_at = Some(n),
                ("priority", &Integer(n)) => opts.priority = n,
                ("expires_s", &Integer(n)) => opts.expires = Some(n),
                ("unique_for_s", &Integer(n)) => opts.unique_for = Some(n),
                ("max_attempts", &Integer(n)) => queue.max_attempts = n,
                ("visibility_timeout_s", &Integer(n)) => queue.visibility_timeout_s = n,
                ("backoff_base_s", &Integer(n)) => queue.backoff_base_s = n,
                ("backoff_max_s", &Integer(n)) => queue.backoff_max_s = Some(n),
                ("dead_letter_retention_s", &Integer(n)) => queue.dead_letter_retention_s = Some(n),
                ("wake", &Boolean(given)) => wake = given,
                _ => return Err(invalid()),
            }
        }
        let is_append = call.function == "append";
        Ok(Self {
            is_append,
            name,
            payload,
            key,
            on_conflict,
            queue,
            opts,
            wake,
        })
    }
}

/// Makes the call through the API, and commits it.
#[expect(
    deprecated,
    reason = "the builder rounds times up and rejects expired jobs"
)]
pub(crate) async fn call_api<E: Engine>(store: &Store<E>, call: &SqlCall) -> Result<()> {
    let request = Request::parse(call)?;
    let (name, payload, opts) = (request.name, request.payload, request.opts);
    let mut tx = store.begin_tx().await?;
    if request.is_append {
        tx.append_with_headers_tx(name, request.key, &opts.headers, payload)
            .await?;
    } else if let Some(key) = request.key {
        let queue = store.queue(name, request.queue)?;
        queue
            .enqueue_unique_tx(&mut tx, key, payload, opts, request.on_conflict)
            .await?;
    } else {
        let queue = store.queue(name, request.queue)?;
        queue.enqueue_tx(&mut tx, payload, opts).await?;
    }
    tx.commit().await
}
