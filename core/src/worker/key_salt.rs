//! A worker's copy of the salt in its database's step keys.
//!
//! `step_key` is synchronous, so the salt must be known before a handler starts. We read it after the
//! first claim that returns a job. An idle worker then sends nothing, and the value is final: an
//! import may replace the salt only until the database has issued a job id.

use tokio::sync::Mutex;

use crate::engine::{Engine, Job};
use crate::error::Result;
use crate::store::Store;
use crate::worker::catch_engine_panic;

#[derive(Default)]
pub(crate) struct KeySalt(Mutex<Option<Known>>);

#[derive(Clone, Copy)]
struct Known {
    /// The stamp of the claim that caused the read.
    stamp: i64,
    salt: Option<i64>,
}

impl KeySalt {
    /// Returns the salt of the database in which `job` was claimed.
    pub(crate) async fn get<E: Engine>(&self, store: &Store<E>, job: &Job) -> Result<Option<i64>> {
        if !store.engine().has_runs() {
            return Ok(None);
        }
        // The lock is held during the read, so that the worker's queues share one.
        let mut known = self.0.lock().await;
        // Another stamp means another server, which may hold a different database.
        let stamp = job.stamp.0;
        if let Some(known) = known.filter(|known| known.stamp == stamp) {
            return Ok(known.salt);
        }
        let read = async { store.engine_if_open()?.step_key_salt().await };
        let salt = catch_engine_panic(read).await?;
        *known = Some(Known { stamp, salt });
        Ok(salt)
    }
}
