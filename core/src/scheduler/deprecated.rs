//! The deprecated API for registering cron schedules.

#![allow(deprecated, reason = "this module defines the deprecated names")]

use std::time::Duration;

use serde::Serialize;

use super::{Schedule, builder, cron};
use crate::engine::{CatchUp, Engine};
use crate::error::Result;
use crate::options::whole_seconds;
use crate::queue::Queue;
use crate::store::Store;

impl<E: Engine> Store<E> {
    /// Inserts or replaces a cron schedule, as [`JobBuilder::cron`](crate::JobBuilder::cron) does.
    #[doc(hidden)]
    #[deprecated(note = "use `job(…).cron(name, spec, zone)` of a typed queue")]
    pub async fn schedule_cron<P>(
        &self,
        name: &str,
        spec: &str,
        zone: &str,
        queue: &Queue<E>,
        payload: &P,
        opts: CronOpts,
    ) -> Result<Schedule>
    where
        P: Serialize + Sync + ?Sized,
    {
        let mut new = builder::draft(self, name, queue, payload)?;
        cron::set_spec(&mut new, spec, zone)?;
        new.priority = opts.priority;
        new.expires = opts.expires;
        new.catch_up = Some(opts.catch_up);
        builder::register(self, new).await
    }
}

/// Options of a cron schedule. Attempts, lease and back-off come from the queue's handle.
#[doc(hidden)]
#[deprecated(note = "use the methods of `JobBuilder` and `ScheduleBuilder`")]
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CronOpts {
    /// How to handle missed ticks. Defaults to [`CatchUp::Latest`].
    pub catch_up: CatchUp,
    /// Priority of the jobs. Default 0.
    pub priority: i64,
    /// Seconds after being enqueued that a job expires. `None` means never.
    pub expires: Option<i64>,
}

impl CronOpts {
    /// Sets how to handle missed ticks.
    #[must_use]
    pub fn catch_up(mut self, rule: CatchUp) -> Self {
        self.catch_up = rule;
        self
    }

    /// Sets the priority.
    #[must_use]
    pub fn priority(mut self, priority: i64) -> Self {
        self.priority = priority;
        self
    }

    /// Sets the time until a job expires, rounded up to whole seconds.
    #[must_use]
    pub fn expires(mut self, expires: Duration) -> Self {
        self.expires = Some(whole_seconds(expires));
        self
    }
}
