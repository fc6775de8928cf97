//! Waking a queue's workers when a statement finds that they may have work.

use alkstore::Result;
use alkstore::engine::{Topic, notices_queue};
use sqlx::postgres::PgRow;

use crate::Postgres;
use crate::notify::{OperationWakes, notify_if};
use crate::statement::{Arguments, Scope, Statement};

/// Output columns for [`Postgres::run_waking`] that report `condition` and send a `NOTIFY` if it is
/// true. The statement must declare `wakes` last.
pub(crate) fn waking(channel: &str, condition: &str) -> String {
    let notify = notify_if(channel, condition, "$wakes::text[]");
    format!("{condition} AS wakes, {notify}")
}

impl Postgres {
    /// Wakes this process's workers for the queue's dead job notices. The trigger also sends a
    /// `NOTIFY`, but that only reaches stores that are listening.
    pub(super) fn wake_notices(&self, queue: &str) {
        self.inner().hub().wake(Topic::queue(&notices_queue(queue)));
    }

    /// Runs a statement that uses [`waking`], appending the wakes for `queues` to its arguments.
    pub(crate) async fn run_waking(
        &self,
        scope: Scope<'_>,
        statement: &Statement,
        queues: &[&str],
        arguments: impl Fn() -> Arguments + Send + Sync,
    ) -> Result<Vec<PgRow>> {
        let topics = queues.iter().map(|queue| Topic::queue(queue));
        let wakes = OperationWakes::new(self.inner(), &scope, topics).if_any("wakes");
        let arguments = |wakes: &[String]| arguments().add("wakes", wakes);
        wakes.run(scope, &[statement], arguments).await
    }
}
