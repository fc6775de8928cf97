//! The waits of an idle queue: for wakes, for the time of its next job, and for cancellations.

use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};

use super::{PAUSES, QueuePart};
use crate::backoff::Backoff;
use crate::engine::{Engine, Topic};
use crate::error::{Error, Result};
use crate::name;
use crate::wake::WakeReceiver;
use crate::worker::{Shared, caught};

/// Longest sleep of an idle queue whose wakes are reliable. A clock that jumps is noticed after it.
const LONGEST_SLEEP: Duration = Duration::from_secs(120);
/// Time in which a busy queue is woken again. Until then, the time of the next job is not read.
const BUSY_TIME: Duration = Duration::from_millis(5);

/// The wakes of a queue.
pub(super) struct Wakes<'q> {
    /// Listens until that succeeds.
    listening: BoxFuture<'q, Result<WakeReceiver>>,
    receiver: Option<WakeReceiver>,
    /// Time of a wake since the last claim.
    pub(super) woken: Option<Instant>,
}

impl Wakes<'_> {
    /// Waits for a wake, or until the queue listens: jobs may have been enqueued before.
    pub(super) async fn recv(&mut self) -> Result<()> {
        if let Some(receiver) = &mut self.receiver {
            return receiver.recv().await.map(drop).ok_or(Error::Closed);
        }
        self.receiver = Some((&mut self.listening).await?);
        Ok(())
    }
}

impl<E: Engine> QueuePart<E> {
    /// Returns the wakes of the queue, which listens from their first poll on.
    pub(super) fn wakes<'q>(&'q self, shared: &'q Shared<E>) -> Wakes<'q> {
        let topic = Topic::queue(self.queue.shared_name());
        Wakes {
            listening: Box::pin(self.listen(topic, shared)),
            receiver: None,
            woken: None,
        }
    }

    /// Waits for a wake, or for the time at which the next job is ready or the next claim lapses. Returns `true`
    /// for a wake.
    pub(super) async fn idle(&self, wakes: &mut Wakes<'_>, shared: &Shared<E>) -> Result<bool> {
        if let Ok(wake) = timeout(BUSY_TIME, wakes.recv()).await {
            return wake.map(|()| true);
        }
        let asked = Instant::now();
        let engine = shared.store.live()?;
        let next = caught(engine.next_ready(self.queue.shared_name())).await?;
        // Counted from the request: a claim that is sent that much later reaches the database when its
        // clock shows the second.
        let until = asked + next.unwrap_or(LONGEST_SLEEP).min(LONGEST_SLEEP);
        loop {
            let reread_at = Instant::now() + engine.reread_interval();
            if let Ok(wake) = timeout_at(until.min(reread_at), wakes.recv()).await {
                return wake.map(|()| true);
            }
            let hears_all = wakes.receiver.is_some() && engine.hears_all_wakes();
            if Instant::now() >= until || !hears_all {
                return Ok(false);
            }
        }
    }

    /// Checks the claims of the queue whenever one of its jobs is cancelled. Never ends while the
    /// database is there.
    pub(super) async fn watch_cancellations(
        &self,
        shared: &Shared<E>,
        listening: &Notify,
    ) -> Result<()> {
        let channel = name::cancellations(self.queue.shared_name());
        let mut wakes = self.listen(Topic::channel(&channel), shared).await?;
        // If listening took long, jobs have been claimed already.
        shared.claims.check_now(self.queue.shared_name());
        listening.notify_one();
        while wakes.recv().await.is_some() {
            shared.claims.check_now(self.queue.shared_name());
        }
        Err(Error::Closed)
    }

    /// Listens to a topic, with as many attempts as it takes.
    async fn listen(&self, topic: Topic<'_>, shared: &Shared<E>) -> Result<WakeReceiver> {
        let mut pauses = Backoff::new(PAUSES.0, PAUSES.1);
        let warn =
            |error: &str| tracing::warn!(%error, queue = self.queue.name(), "listening failed");
        while !shared.stop.is_cancelled() {
            let listening = caught(async { shared.store.live()?.listen(topic).await }).await;
            if let Some(wakes) = shared.or_pause(listening, &mut pauses, warn).await? {
                return Ok(wakes);
            }
        }
        // The stop ends the run of the queue.
        std::future::pending().await
    }
}
