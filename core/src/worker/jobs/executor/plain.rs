//! Running one job outside a transaction, as `Worker::handle` does.

use std::sync::Arc;

use super::{attempt, gate};
use crate::engine::Engine;
use crate::worker::handler::AttemptResult;
use crate::worker::jobs::claimed::{ClaimedJob, Verdict};
use crate::worker::jobs::tracker::Tracker;
use crate::worker::untyped::JobHandler;

/// Calls the handler during one attempt.
///
/// Any handler may call workflow steps, so the only implementation is `workflow::WorkflowRunner`. The
/// comments below describe what it does for a handler that calls none.
pub(crate) trait Caller<E: Engine>: Send + Sync + 'static {
    fn new(tracker: &Arc<Tracker<E>>, job: &Arc<ClaimedJob>, handler: &JobHandler<E>) -> Self;

    /// Decodes the payload, and calls the handler with the job's [context](ClaimedJob::context).
    fn call(
        self: Arc<Self>,
        handler: Arc<JobHandler<E>>,
    ) -> impl Future<Output = AttemptResult> + Send + 'static;

    /// Returns [`Verdict::Returned`] with the attempt's result.
    fn verdict(&self, result: AttemptResult) -> impl Future<Output = Verdict> + Send;
}

pub(super) async fn execute<E: Engine, C: Caller<E>>(
    tracker: &Arc<Tracker<E>>,
    job: &Arc<ClaimedJob>,
    handler: Arc<JobHandler<E>>,
) {
    if !gate::pass(tracker, job).await {
        return;
    }
    let caller = Arc::new(C::new(tracker, job, &handler));
    // Boxed, because each layer around this future would hold another copy of it.
    let call = Box::pin(Arc::clone(&caller).call(handler));
    let result = attempt::run(tracker, job, call).await;
    tracker.finish(job, caller.verdict(result).await);
}
