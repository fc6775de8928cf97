//! A compensation as it is stored in its step, until a rollback enqueues it.

use serde::{Deserialize, Serialize};

use crate::engine::{Engine, Enqueue, JobSettings, only};
use crate::error::{Result, refused};
use crate::headers::COMPENSATES;
use crate::payload;
use crate::queue::builder::JobBuilder;
use crate::queue::request::Sent;

/// The value of a [`StepKind::Compensation`](crate::StepKind::Compensation).
#[derive(Serialize, Deserialize)]
pub(crate) struct Compensation {
    pub(super) queue: String,
    #[serde(with = "payload::text")]
    payload: Vec<u8>,
    /// Encoded.
    headers: Option<String>,
    priority: i64,
    settings: JobSettings,
}

impl Compensation {
    pub(crate) fn new<E: Engine, T: Serialize + Sync, R: Sent>(
        job: JobBuilder<'_, E, T, R>,
        run_id: i64,
    ) -> Result<Self> {
        if let Some(option) = job.options.unfit_for_compensation() {
            let reason = "a compensation must run whenever its workflow is rolled back, so remove this option";
            return Err(refused(option, format_args!("set"), reason));
        }
        if job.payloads.len() != 1 {
            let reason = "a compensation is one job; call `add_compensation` for each";
            return Err(refused("payloads", job.payloads.len(), reason));
        }
        let store = job.queue.store();
        let mut job = job.header(COMPENSATES, run_id.to_string());
        let prepared = job.prepare(store, None)?;
        let job = only(prepared.jobs())?;
        Ok(Self {
            queue: job.queue.to_owned(),
            payload: job.payload.to_vec(),
            headers: job.headers.map(str::to_owned),
            priority: job.priority,
            settings: job.settings,
        })
    }

    pub(super) fn to_enqueue(&self) -> Enqueue<'_> {
        Enqueue {
            priority: self.priority,
            headers: self.headers.as_deref(),
            ..Enqueue::new(&self.queue, &self.payload, self.settings)
        }
    }
}
