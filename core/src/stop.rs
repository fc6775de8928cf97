//! Cancellation of long-running calls.

use tokio_util::sync::CancellationToken;

/// A token for shutting down long-running calls, such as
/// [`Store::run_schedules`](crate::Store::run_schedules). Cancelling one clone cancels them all.
///
/// This wraps tokio-util's `CancellationToken`, and converts to and from it with `From`.
///
/// ```
/// use alkstore::StopToken;
///
/// let stop = StopToken::new();
/// let other = stop.clone();
/// stop.cancel();
/// assert!(other.is_cancelled());
/// ```
#[doc(alias = "CancellationToken")]
#[doc(alias = "shutdown")]
#[derive(Debug, Clone, Default)]
pub struct StopToken(CancellationToken);

impl StopToken {
    /// Creates a token that is not cancelled.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a token that is cancelled when this one is. Cancelling it doesn't affect this one.
    pub(crate) fn child(&self) -> Self {
        Self(self.0.child_token())
    }

    /// Cancels all calls that run with this token or a clone of it. Idempotent.
    pub fn cancel(&self) {
        self.0.cancel();
    }

    /// Returns `true` once the token or a clone of it was cancelled.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.0.is_cancelled()
    }

    /// Waits until the token or a clone of it is cancelled.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    ///
    /// ```
    /// # use alkstore::StopToken;
    /// # async fn example(stop: StopToken) {
    /// stop.cancelled().await;
    /// # }
    /// ```
    pub async fn cancelled(&self) {
        self.0.cancelled().await;
    }
}

impl From<CancellationToken> for StopToken {
    fn from(token: CancellationToken) -> Self {
        Self(token)
    }
}

impl From<StopToken> for CancellationToken {
    fn from(stop: StopToken) -> Self {
        stop.0
    }
}
