//! Recording attempt counts for `Store::activity`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::engine::{AttemptCounts, Backoff, Engine, locked};
use crate::outlined::outlined;
use crate::stop::StopToken;
use crate::worker::retry::with_jitter;
use crate::worker::summary::End;
use crate::worker::{Shared, Worker, catch_engine_panic};

/// Average time for which counts accumulate before they are written.
const INTERVAL: Duration = Duration::from_secs(10);
/// The first write comes sooner, so that other workers and the dashboard learn of this one.
const FIRST_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for the final write on shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// # Recording activity
impl<E: Engine, S> Worker<E, S> {
    /// Sets whether to record attempt counts for [`Store::activity`](crate::Store::activity).
    /// Enabled by default.
    ///
    /// [`Worker::run`] writes the counts of finished job attempts about every ten seconds, and
    /// spends up to two seconds on a final write at shutdown. Idle workers and
    /// [test drains](Worker::drain_now) write nothing. If a write fails, its counts are lost but no
    /// job is affected.
    ///
    /// Idle workers also read these records to decide whether to back off. If no worker records, they all
    /// claim after every enqueue.
    ///
    /// ```
    /// # use alkstore::{Engine, Store};
    /// # fn example<E: Engine>(store: Store<E>) {
    /// let worker = store.worker("mailer", ()).record_activity(false);
    /// # }
    /// ```
    pub fn record_activity(mut self, record: bool) -> Self {
        self.records_activity = record;
        self
    }
}

/// Attempt counts that haven't been written yet.
#[derive(Debug, Default)]
pub(crate) struct Unrecorded {
    queues: Mutex<BTreeMap<Arc<str>, AttemptCounts>>,
    first_added: Notify,
}

impl Unrecorded {
    pub(crate) fn add(&self, queue: &Arc<str>, end: End) {
        let attempt = match end {
            End::Done => AttemptCounts::new(1, 0, 0),
            End::Retried => AttemptCounts::new(0, 1, 0),
            End::Dead => AttemptCounts::new(0, 0, 1),
            End::Snoozed | End::Cancelled => AttemptCounts::default(),
            End::Released | End::Lost | End::Stopped => return,
        };
        self.add_counts(queue, attempt);
    }

    /// Shows the worker as active although no attempt has ended, as during a long workflow.
    pub(crate) fn touch(&self, queue: &Arc<str>) {
        self.add_counts(queue, AttemptCounts::default());
    }

    fn add_counts(&self, queue: &Arc<str>, attempt: AttemptCounts) {
        let mut queues = locked(&self.queues);
        if queues.is_empty() {
            self.first_added.notify_one();
        }
        *queues.entry(Arc::clone(queue)).or_default() += attempt;
    }
}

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
            () = stop.cancelled() => {}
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
