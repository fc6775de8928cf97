//! Recording attempt counts for `Store::activity`.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::engine::{Backoff, Engine, locked};
use crate::outlined::outlined;
use crate::stop::StopToken;
use crate::worker::retry::with_jitter;
use crate::worker::{Shared, catch_engine_panic};

/// Average time for which counts accumulate before they are written.
const INTERVAL: Duration = Duration::from_secs(10);
/// The first write comes sooner, so that other workers and the dashboard learn of this one.
const FIRST_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for the final write on shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// The task that writes the counts. It stays off the store's background runtime, where a slow write
/// would tie up the connection that heartbeats need.
pub(crate) struct Recorder {
    task: JoinSet<()>,
    stop: StopToken,
}

impl Recorder {
    pub(crate) fn start<E: Engine>(shared: &Arc<Shared<E>>) -> Self {
        let mut task = JoinSet::new();
        let stop = StopToken::new();
        task.spawn(outlined(record_all(Arc::clone(shared), stop.clone())));
        Self { task, stop }
    }

    /// Flushes the remaining counts and stops the task.
    pub(crate) async fn finish(mut self) {
        self.stop.cancel();
        timeout(STOP_TIMEOUT, self.task.join_next()).await.ok();
    }
}

async fn record_all<E: Engine>(shared: Arc<Shared<E>>, stop: StopToken) {
    let Some(unrecorded) = &shared.activity else {
        return;
    };
    let mut failures = Backoff::new(INTERVAL, INTERVAL);
    let mut next_interval = FIRST_INTERVAL;
    loop {
        let interval = std::mem::replace(&mut next_interval, INTERVAL);
        let due = async {
            unrecorded.first_added.notified().await;
            sleep(with_jitter(interval)).await;
        };
        tokio::select! {
            biased;
            () = stop.wait() => {}
            () = due => {}
        }
        let queues = std::mem::take(&mut *locked(&unrecorded.queues));
        let Ok(engine) = shared.store.engine_if_open() else {
            return;
        };
        if queues.is_empty() && stop.is_cancelled() {
            return;
        }
        let queues = Vec::from_iter(queues.iter().map(|(queue, counts)| (&**queue, *counts)));
        // Don't retry. A failed write may have committed, and would then be counted twice.
        let recorded = catch_engine_panic(engine.record_activity(&shared.worker, &queues)).await;
        if !recorded.as_ref().is_err_and(|error| error.is_transient()) {
            failures.note(
                &recorded,
                |error| tracing::warn!(%error, "recording activity failed"),
            );
        }
    }
}
