//! Switching the engine's dedicated sessions between its own statements and transactions.
//!
//! The engine's statements need the [`PLANNER`] settings and a short lock timeout, while a `Tx`
//! needs the application's planner settings and a long one. Sessions log in with the settings for
//! transactions, so `RESET ALL` restores those, and the engine's are applied on top with `SET`.
//!
//! A transaction normally switches both ways, in the messages that begin and end it. That is almost
//! half of the server's work for an empty transaction, so a session that only runs transactions stops
//! switching back. If a statement needs that session after all, it pays a round trip to switch.

use std::sync::LazyLock;

use alkstore::engine::TxOwner;

use super::PLANNER;
use crate::mark::Mark;

/// The default lock timeout, after which a statement is retried. Even statements that set their own
/// use this for table locks, which are taken before execution starts.
pub(crate) const LOCK_TIMEOUT: (&str, &str) = ("lock_timeout", "20ms");

/// Configures a session for the engine's statements.
pub(super) static FOR_STATEMENTS: LazyLock<String> =
    LazyLock::new(|| set(&PLANNER) + &set(&[LOCK_TIMEOUT]));

/// The streak at which a session stays configured for transactions. They take at least three round
/// trips each if they do any work, so switching back adds at most 1% to any workload's round trips.
const LONG_STREAK: u8 = 32;

/// What a connection is acquired for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Read,
    Write,
    Transaction(TxOwner),
}

impl Purpose {
    pub(super) fn is_transaction(self) -> bool {
        matches!(self, Self::Transaction(_))
    }

    /// Returns whether a session with this lease mark needn't change it.
    pub(super) fn accepts(self, mark: Option<Mark>) -> bool {
        match self {
            Self::Transaction(owner) => Mark::suits(mark, owner),
            Self::Read | Self::Write => true,
        }
    }
}

/// The number of transactions that a dedicated session has begun since its last standalone
/// statement, up to [`LONG_STREAK`].
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Streak(u8);

impl Streak {
    pub(super) fn extend(&mut self) {
        self.0 = (self.0 + 1).min(LONG_STREAK);
    }

    /// Returns whether the session stays configured for transactions while it is idle.
    pub(super) fn is_long(self) -> bool {
        self.0 == LONG_STREAK
    }

    /// Returns whether the idle session must run [`FOR_STATEMENTS`] before it can serve `purpose`.
    pub(super) fn needs_switch(self, purpose: Purpose) -> bool {
        self.is_long() && !purpose.is_transaction()
    }

    /// Ranks the session for `purpose`, higher being better. Keeping transactions and statements on
    /// different sessions lets streaks grow in a mixed workload, such as claims and their handlers.
    pub(super) fn rank(self, purpose: Purpose) -> u8 {
        match purpose {
            Purpose::Transaction(_) => self.0,
            Purpose::Read | Purpose::Write => LONG_STREAK - self.0,
        }
    }
}

/// Returns SQL that applies `settings` to the session.
pub(super) fn set(settings: &[(&str, impl AsRef<str>)]) -> String {
    settings
        .iter()
        .map(|(name, value)| ["SET ", name, " = '", value.as_ref(), "'; "].concat())
        .collect()
}
