//! The call of the API that a call in SQL stands for.

use std::time::Duration;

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
    pub(crate) unique_for_s: Option<i64>,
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
        let (mut on_conflict, mut unique_for_s, mut wake) = (OnConflict::Keep, None, true);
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
                ("unique_for_s", &Integer(n @ 0..)) => unique_for_s = Some(n),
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
            unique_for_s,
            queue,
            opts,
            wake,
        })
    }
}

/// Makes the call through the API, and commits it.
pub(crate) async fn call_api<E: Engine>(store: &Store<E>, call: &SqlCall) -> Result<()> {
    let request = Request::parse(call)?;
    let (name, payload, opts) = (request.name, request.payload, request.opts);
    let mut tx = store.begin_tx().await?;
    if request.is_append {
        let stream = store.stream(name)?.typed();
        let mut event = stream.event(&payload);
        if let Some(key) = request.key {
            event = event.key(key);
        }
        for (name, value) in opts.headers.iter() {
            event = event.header(name, value);
        }
        event.send_tx(&mut tx).await?;
    } else {
        let queue = store.queue(name, request.queue)?.typed();
        let mut job = queue.job(&payload).__exact(opts);
        if let Some(seconds) = request.unique_for_s {
            job = job.unique_for(Duration::from_secs(seconds.unsigned_abs()));
        }
        match request.key {
            Some(key) => {
                _ = job
                    .unique(key, request.on_conflict)
                    .send_tx(&mut tx)
                    .await?
            }
            None => _ = job.send_tx(&mut tx).await?,
        }
    }
    tx.commit().await
}
