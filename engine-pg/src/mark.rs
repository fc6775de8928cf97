//! The advisory lock that marks a transaction as [leased](crate::frozen::lease).
//!
//! A session can keep its mark between transactions, so the pool tracks marks too.

use std::time::Duration;

use alkstore::engine::TxOwner;

/// A shorter lease couldn't survive one failed renewal.
const MIN_SECONDS: u64 = 5;
/// Just over an hour, which is all that fits in [`LENGTH_BITS`].
pub(crate) const MAX_SECONDS: u64 = (1 << LENGTH_BITS) - 1;
const LENGTH_BITS: u32 = 12;

/// A transaction that blocks others only has this much of its lease, so that they get their locks
/// before the default lock timeout.
const WHILE_BLOCKING: Duration = Duration::from_secs(15);

/// The second key of a leased transaction's advisory lock: a random number, followed by the length of
/// the lease in seconds. Other releases read it, so the format must not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Mark(pub(crate) u64);

impl Mark {
    /// Returns whether a session with this mark, or with none, can begin `owner`'s transaction as it is.
    pub(crate) fn suits(current: Option<Self>, owner: TxOwner) -> bool {
        match owner {
            TxOwner::Handler { lease } => {
                current.is_some_and(|mark| mark.lease().as_secs() == seconds(lease))
            }
            // The server limits the idle time of these anyway.
            TxOwner::Internal => current.is_some(),
            _ => current.is_none(),
        }
    }

    /// Returns the mark for `owner`'s transaction, which is `current` if that suits it.
    pub(crate) fn for_owner(owner: TxOwner, current: Option<Self>) -> Option<Self> {
        let lease = match owner {
            _ if Self::suits(current, owner) => return current,
            TxOwner::Handler { lease } => lease,
            TxOwner::Internal => WHILE_BLOCKING,
            _ => return None,
        };
        // The key must be a positive 32-bit integer. Transactions that draw the same one merely renew
        // each other's lease.
        let random = fastrand::u64(..1 << (31 - LENGTH_BITS));
        Some(Self(random << LENGTH_BITS | seconds(lease)))
    }

    pub(crate) fn lease(self) -> Duration {
        Duration::from_secs(self.0 & MAX_SECONDS)
    }

    pub(crate) fn lease_while_blocking(self) -> Duration {
        self.lease().min(WHILE_BLOCKING)
    }
}

/// Returns a condition that takes a session's mark again, in case a handler has released it with
/// `pg_advisory_unlock_all()`. Unlocking first keeps the lock's count at one. It is never true, so a
/// statement can include it without selecting a row.
pub(crate) fn retake(keys: &str) -> String {
    format!(
        "CASE WHEN pg_advisory_unlock_shared({keys}) IS NOT NULL THEN pg_try_advisory_lock_shared({keys}) IS NULL END"
    )
}

fn seconds(lease: Duration) -> u64 {
    lease.as_secs().clamp(MIN_SECONDS, MAX_SECONDS)
}
