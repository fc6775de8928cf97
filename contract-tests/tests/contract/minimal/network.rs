//! A simulated network between the minimal engine and its database.
#![allow(clippy::unwrap_used, reason = "these are tests")]

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::Notify;
use tokio::time::sleep;

pub(super) const ROUND_TRIP: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct Network {
    /// Keeps statements from waiting for the reference engine's writer, which would take time.
    server: tokio::sync::Mutex<()>,
    in_flight: AtomicUsize,
    pub(super) most_in_flight: AtomicUsize,
    /// Ends every watch, as a failed poll does.
    pub(super) poll: Arc<Notify>,
    pub(super) watches: AtomicUsize,
    pub(super) backlog: Mutex<Option<String>>,
}

impl Network {
    pub(super) async fn send<T>(&self, statement: impl Future<Output = T>) -> T {
        let in_flight = self.in_flight.fetch_add(1, Ordering::SeqCst) + 1;
        self.most_in_flight.fetch_max(in_flight, Ordering::SeqCst);
        let server = self.server.lock().await;
        let reply = statement.await;
        drop(server);
        sleep(ROUND_TRIP).await;
        self.in_flight.fetch_sub(1, Ordering::SeqCst);
        reply
    }

    pub(super) fn watch(&self, queue: &str, is_starting: bool) -> BoxFuture<'static, ()> {
        let has_backlog = is_starting && self.backlog.lock().unwrap().as_deref() == Some(queue);
        let poll = Arc::clone(&self.poll);
        self.watches.fetch_add(1, Ordering::SeqCst);
        Box::pin(async move {
            match has_backlog {
                true => sleep(ROUND_TRIP).await,
                false => poll.notified().await,
            }
        })
    }
}
