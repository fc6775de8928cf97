//! Finding a job by the id that it was sent with, although every requeue gives it a new one.

use crate::engine::{Engine, Job, RunAddress, Scope};
use crate::error::Result;
use crate::outlined::outlined;

/// Finds the job with this id, or the one that a requeue has replaced it with.
pub(crate) async fn find<E: Engine>(
    engine: &E,
    mut scope: Scope<'_, E::Conn>,
    queue: &str,
    id: i64,
) -> Result<Option<Job>> {
    let mut current = id;
    loop {
        if let Some(job) = engine.find_job(scope.reborrow(), queue, current).await? {
            return Ok(Some(job));
        }
        match next_id(engine, scope.reborrow(), queue, id, current).await? {
            Some(next) => current = next,
            None => return Ok(None),
        }
    }
}

/// Returns the id that the job `id` has now, unless that is `tried`.
pub(super) async fn next_id<E: Engine>(
    engine: &E,
    scope: Scope<'_, E::Conn>,
    queue: &str,
    id: i64,
    tried: i64,
) -> Result<Option<i64>> {
    if !engine.has_runs() {
        return Ok(None);
    }
    let found = outlined(engine.locate_run(scope, queue, RunAddress::Id(id))).await?;
    Ok(found.map(|ids| ids.job).filter(|job| *job != tried))
}
