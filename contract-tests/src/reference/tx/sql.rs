//! Enqueues and appends that stand for those in plain SQL.

use std::mem;
use std::sync::Arc;

use alkstore::engine::{
    Enqueue, JobSettings, KeyedEnqueue, NewEvent, Queues as _, RunAt, Scope, Streams as _,
};
use alkstore::{Result, Store};

use super::ReferenceConn;
use crate::reference::{Database, Reference};
use crate::sql::{Request, SqlCall, call_api};

impl ReferenceConn {
    pub(in crate::reference) async fn call_sql(&mut self, call: &SqlCall) -> Result<()> {
        let request = Request::parse(call)?;
        // The API checks all but the payload, which may be any JSON.
        let scratch = Store::new(Reference::new(Database::new()));
        call_api(&scratch, &call.clone().with("payload", "0")).await?;
        let earlier_wakes = (!request.wake).then(|| mem::take(&mut self.wakes));
        let written = self.write(&request).await;
        if let Some(wakes) = earlier_wakes {
            self.wakes = wakes;
        }
        written
    }

    async fn write(&mut self, request: &Request<'_>) -> Result<()> {
        let engine = Reference::new(Arc::clone(&self.database));
        let (scope, queue, opts) = (Scope::InTx(self), &request.queue, &request.opts);
        let headers = opts.headers.encode()?;
        let (payload, headers) = (request.payload.get().as_bytes(), headers.as_deref());
        if request.is_append {
            let event = NewEvent {
                stream: request.name,
                key: request.key,
                payload,
                headers,
            };
            return engine.stage_event(scope, &event).await;
        }
        let run_at = opts.run_at.map_or(RunAt::Now, RunAt::At);
        let settings = JobSettings {
            visibility_timeout_s: queue.visibility_timeout_s,
            max_attempts: queue.max_attempts,
            backoff_base_s: queue.backoff_base_s,
            backoff_max_s: queue.backoff_max_s,
            dead_letter_retention_s: queue.dead_letter_retention_s,
        };
        let mut job = Enqueue::new(request.name, payload, settings);
        job.run_at = opts.delay.map_or(run_at, RunAt::After);
        job.priority = opts.priority;
        job.expires = opts.expires;
        job.headers = headers;
        job.group = opts.group.as_deref();
        let Some(key) = request.key else {
            return engine.enqueue_jobs(scope, &[job]).await.map(drop);
        };
        let mut job = KeyedEnqueue::new(job, key, request.on_conflict);
        job.unique_for_s = request.unique_for_s.unwrap_or(0);
        engine.enqueue_keyed(scope, &[job]).await.map(drop)
    }
}
