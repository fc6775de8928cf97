//! Spawning and supervising a worker's tasks.

use std::pin::pin;
use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::consumer::start::retry_registration;
use super::jobs::leases::Leases;
use super::jobs::{FINAL_RELEASE_TIMEOUT, settle_leftovers};
use super::maintenance::activity::Recorder;
use super::part::{self, Part};
use super::{Shared, Summary, idle};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::outlined::outlined;
use crate::queue::Queue;
use crate::stop::StopToken;

/// A pointer to [`idle::run`], so that only programs that call `run_until_idle` link it.
pub(crate) type IdleLoop<E> =
    fn(Arc<Shared<E>>, Vec<Part<E>>, Vec<Queue<E>>, usize) -> BoxFuture<'static, Result<()>>;

/// Runs the parts on spawned tasks, so that they continue even if the caller stops polling.
/// Dropping the future shuts them down without a grace period.
pub(crate) async fn run<E: Engine>(
    shared: Arc<Shared<E>>,
    parts: Vec<Part<E>>,
    until_idle: Option<IdleLoop<E>>,
) -> Result<Summary> {
    let runtime = Handle::try_current()
        .map_err(|error| Error::database("a worker needs a Tokio runtime", error))?;
    let _dropped = CancelOnDrop(shared.dropped.clone());
    let cleanup = shared.store.background().cleanups().prepare();
    let _waited_for =
        cleanup.begin_on_drop(shared.limits.abort.saturating_add(FINAL_RELEASE_TIMEOUT));
    let run = runtime.spawn(async move {
        let _cleanup = cleanup;
        let store = shared.store.clone();
        let result = outlined(supervise(shared, parts, until_idle)).await;
        // Otherwise the worker would only report closed receivers, or nothing if it was stopping anyway.
        store.engine().fatal_error().map_or(result, Err)
    });
    run.await
        .unwrap_or_else(|error| Err(Error::transient("the worker was interrupted", error)))
}

async fn supervise<E: Engine>(
    shared: Arc<Shared<E>>,
    parts: Vec<Part<E>>,
    until_idle: Option<IdleLoop<E>>,
) -> Result<Summary> {
    let prepare = async {
        // Enable dead job notices first, so that no job can die in this worker without one.
        shared.await_death_notices().await?;
        retry_registration(&shared, || part::skip_histories(&parts)).await
    };
    tokio::select! {
        biased;
        prepared = prepare => prepared?,
        () = shared.dropped.wait() => shared.stop.cancel(),
    }
    if !shared.stop.is_cancelled() {
        shared.idle.note_success();
        shared.health.set_prepared();
    }
    let _progress = shared.reporter.start(&shared.store)?;
    let recorder = Recorder::start(&shared);
    let leases = Leases::new(&shared);
    let heartbeats = leases.start();
    let mut abandoned = WarnIfAbandoned {
        leases: &leases,
        settling: 0,
    };
    let mut tasks = JoinSet::new();
    let orders = Vec::from_iter(parts.iter().map(|part| part.ordered_by(&parts)));
    let queues = Vec::from_iter(part::queues(&parts).cloned());
    let mut run_once = Vec::new();
    // All sources join their pools before any starts, or the first could take the slots of a more urgent one.
    let members = Vec::from_iter(parts.iter().map(|part| match part {
        Part::Queue(queue) => queue.join_pool(&shared.store),
        _ => None,
    }));
    for ((part, ordered_by), member) in std::iter::zip(parts, orders).zip(members) {
        let is_maintenance = matches!(part, Part::Schedules(_) | Part::Sweep(..) | Part::Trim(_));
        if is_maintenance && shared.idle.is_enabled() {
            run_once.push(part);
        } else {
            tasks.spawn(outlined(part.run(Arc::clone(&leases), ordered_by, member)));
        }
    }
    if let Some(until_idle) = until_idle {
        let loops = tasks.len();
        tasks.spawn(until_idle(
            Arc::clone(&shared),
            run_once,
            queues.clone(),
            loops,
        ));
    }
    let mut work = pin!(async {
        let mut result = Ok(());
        while let Some(ended) = tasks.join_next().await {
            let ended = ended.unwrap_or_else(|error| {
                Err(Error::transient(
                    "one of the worker's tasks was interrupted",
                    error,
                ))
            });
            if let Err(error) = ended {
                // One failed part shuts down the whole worker.
                shared.stop.cancel();
                result = result.and(Err(error));
            }
        }
        result
    });
    let dropped = async {
        shared.dropped.wait().await;
        shared.stop.cancel();
        std::future::pending().await
    };
    let result = tokio::select! {
        result = &mut work => result,
        result = heartbeats => {
            // Leases are no longer renewed, so shut down without a grace period.
            shared.dropped.cancel();
            shared.stop.cancel();
            result.and(work.await)
        }
        () = dropped => Ok(()),
    };
    abandoned.settling = leases.count_claims();
    outlined(settle_leftovers(&leases)).await;
    abandoned.settling = 0;
    recorder.finish().await;
    result?;
    Ok(Summary {
        has_work_left: outlined(idle::final_result(&shared, &queues)).await?,
        ..shared.counters.summary()
    })
}

/// Warns if the runtime drops the worker's task while it holds claims, as it does when `main` returns.
struct WarnIfAbandoned<'a, E: Engine> {
    leases: &'a Leases<E>,
    /// The claims that the last step of shutdown has taken over, but not written yet.
    settling: usize,
}

impl<E: Engine> Drop for WarnIfAbandoned<'_, E> {
    fn drop(&mut self) {
        let claims = self.leases.count_claims().max(self.settling);
        if claims > 0 {
            tracing::warn!(
                worker = self.leases.shared.worker,
                claims,
                "the runtime ended while a worker held jobs, which must now wait for their leases to expire: stop the worker and await `run` before `main` returns"
            );
        }
    }
}

struct CancelOnDrop(StopToken);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}
