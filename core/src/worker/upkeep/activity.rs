//! Records of a worker's attempts, for operators.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::engine::{AttemptCounts, Backoff, Engine, locked};
use crate::stop::StopToken;
use crate::worker::retry::about;
use crate::worker::summary::End;
use crate::worker::{Shared, Worker, caught};

/// Mean time in which attempts gather for one record.
const INTERVAL: Duration = Duration::from_secs(10);
/// Time limit for the last record.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

impl<E: Engine, S> Worker<E, S> {
    /// Switches the records for [`Store::activity`](crate::Store::activity) on or off. The default is on.
    ///
    /// While attempts at jobs end, [`Worker::run`] stores their numbers about every ten seconds, and at its stop
    /// within two seconds. An idle worker writes nothing, and neither does [`Worker::drain`]. A record that
    /// fails is dropped and affects no job.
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

/// Attempts since the last record.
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
            End::Snoozed | End::Released | End::Lost | End::Stopped => return,
        };
        let mut queues = locked(&self.queues);
        if queues.is_empty() {
            self.first_added.notify_one();
        }
        *queues.entry(Arc::clone(queue)).or_default() += attempt;
    }
}

/// The task that writes the records. It is not on the store's background runtime, where a slow record would
/// take the connection of the heartbeats.
pub(crate) struct Recorder {
    task: JoinSet<()>,
    stop: StopToken,
}

impl Recorder {
    pub(crate) fn start<E: Engine>(shared: &Arc<Shared<E>>) -> Self {
        let (mut task, stop) = (JoinSet::new(), StopToken::new());
        task.spawn(record_all(Arc::clone(shared), stop.clone()));
        Self { task, stop }
    }

    /// Writes the last record.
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
    loop {
        let due = async {
            unrecorded.first_added.notified().await;
            sleep(about(INTERVAL)).await;
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = due => {}
        }
        let queues = std::mem::take(&mut *locked(&unrecorded.queues));
        let Ok(engine) = shared.store.live() else {
            return;
        };
        if queues.is_empty() && stop.is_cancelled() {
            return;
        }
        let queues = Vec::from_iter(queues.iter().map(|(queue, counts)| (&**queue, *counts)));
        // A failed record may have committed, so a repetition could count twice.
        let recorded = caught(engine.record_activity(&shared.worker, &queues)).await;
        if !recorded.as_ref().is_err_and(|error| error.is_transient()) {
            failures.note(
                &recorded,
                |error| tracing::warn!(%error, "recording activity failed"),
            );
        }
    }
}
