//! Tells a store's own workers about cancelled jobs, so that they don't start a prefetched copy.

use std::sync::{Arc, Mutex, Weak};

use crate::engine::locked;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Cancel {
    /// The job must not start, but a running handler continues.
    IfNotStarted,
    /// A running handler's token is cancelled too.
    Interrupt,
}

pub(crate) trait CancelListener: Send + Sync {
    fn cancelled(&self, ids: &[i64], cancel: Cancel);
}

#[derive(Debug, Default)]
pub(crate) struct Cancels(Mutex<Vec<Subscription>>);

#[derive(Debug)]
struct Subscription {
    queue: Arc<str>,
    listener: Weak<dyn CancelListener>,
}

impl Cancels {
    /// Registers a listener until it is dropped.
    pub(crate) fn subscribe(&self, queue: &Arc<str>, listener: Weak<dyn CancelListener>) {
        let mut subscriptions = locked(&self.0);
        subscriptions.retain(|other| other.listener.strong_count() > 0);
        let queue = Arc::clone(queue);
        subscriptions.push(Subscription { queue, listener });
    }

    /// A transaction calls this right after deleting the jobs, because we never see the commit of
    /// an application's own transaction. That is safe: workers respond by releasing the jobs, so
    /// after a rollback they are simply claimed again.
    pub(crate) fn announce(&self, queue: &str, ids: &[i64], cancel: Cancel) {
        let listeners: Vec<_> = locked(&self.0)
            .iter()
            .filter(|subscription| *subscription.queue == *queue)
            .filter_map(|subscription| subscription.listener.upgrade())
            .collect();
        for listener in listeners {
            listener.cancelled(ids, cancel);
        }
    }
}
