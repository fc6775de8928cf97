//! The engine trait for change notifications.

use std::future::Future;

use alkstore_macros::facade;

use crate::engine::{Backend, Scope};
use crate::error::Result;
use crate::wake::{Topic, WakeReceiver};

/// Sending and receiving change notifications, or *wakes*.
#[facade]
pub trait Notify: Backend {
    /// Wakes the receivers of a channel.
    ///
    /// **Required.**
    fn send_notify(
        &self,
        scope: Scope<'_, Self::Conn>,
        channel: &str,
        payload: &[u8],
    ) -> impl Future<Output = Result<()>> + Send;

    /// Subscribes to a topic. The receiver must be woken for changes that commit after this future
    /// resolves.
    ///
    /// **Required.**
    fn listen(&self, topic: Topic<'_>) -> impl Future<Output = Result<WakeReceiver>> + Send;

    /// Returns the exclusive upper limit on a notification's encoded payload, in bytes, or `None`
    /// if there is no limit.
    ///
    /// **Required.**
    fn notify_limit(&self) -> Option<usize>;
}
