//! Stalling all of a relay's connections at a chosen protocol message.
//!
//! While stalled, the relay forwards nothing in either direction, not even the end of a connection,
//! and stops reading. The server can't tell this from a frozen process. Afterwards, it delivers
//! everything that was held up.

use super::Relay;

/// When to stall. Messages are counted from one, across all connections.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Stall {
    Never,
    /// After this message of the client.
    Message(usize),
    /// After this `Execute` message. The statement keeps its locks until the `Sync` that follows.
    Execute(usize),
    /// Before this reply, of those that leave a transaction open.
    InTransaction(usize),
    /// Before a commit, while a transaction that has written to all these tables is idle.
    BeforeCommit(&'static [&'static str]),
    /// Before the first row of over 100 kB.
    LargeRow,
    /// When this many handlers have updated the shared row or are waiting for it. The trial
    /// watches for that.
    Updating(i64),
}

/// Messages since [`Relay::arm`], as [`Stall`] counts them.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Counts {
    pub(crate) messages: usize,
    pub(crate) executes: usize,
    pub(crate) in_transaction: usize,
}

impl Relay {
    pub(crate) fn arm(&self, stall: Stall) {
        *self.plan.lock().unwrap() = (stall, Counts::default());
    }

    pub(crate) fn counts(&self) -> Counts {
        self.plan.lock().unwrap().1
    }

    pub(crate) fn stall(&self) {
        self.is_stalled.send_replace(true);
    }

    pub(crate) fn resume(&self) {
        self.arm(Stall::Never);
        self.is_stalled.send_replace(false);
    }

    pub(crate) async fn stalled(&self) {
        self.is_stalled.subscribe().wait_for(|is| *is).await.ok();
    }

    pub(super) async fn flowing(&self) {
        self.is_stalled.subscribe().wait_for(|is| !is).await.ok();
    }

    /// Returns whether to stall after this request.
    pub(super) fn count_request(&self, kind: u8) -> bool {
        let (stall, counts) = &mut *self.plan.lock().unwrap();
        counts.messages += 1;
        counts.executes += usize::from(kind == b'E');
        *stall == Stall::Message(counts.messages)
            || kind == b'E' && *stall == Stall::Execute(counts.executes)
    }

    /// Returns whether to stall before this reply.
    pub(super) fn count_reply(&self, message: &[u8]) -> bool {
        let (stall, counts) = &mut *self.plan.lock().unwrap();
        match message {
            [b'Z', .., b'T'] => {
                counts.in_transaction += 1;
                *stall == Stall::InTransaction(counts.in_transaction)
            }
            [b'D', row @ ..] => *stall == Stall::LargeRow && row.len() > 100_000,
            _ => false,
        }
    }

    pub(super) async fn is_awaited_commit(&self, message: &[u8]) -> bool {
        let (Stall::BeforeCommit(tables), _) = *self.plan.lock().unwrap() else {
            return false;
        };
        let text = String::from_utf8_lossy(message);
        // The message that begins a transaction may commit a setting too.
        let commit = text.split_once("COMMIT");
        if message[0] != b'Q' || commit.is_none_or(|(before, _)| before.contains("BEGIN")) {
            return false;
        }
        let has_written = sqlx::query_scalar(
            "SELECT EXISTS (SELECT FROM pg_stat_activity AS session
                WHERE datname = current_database() AND state = 'idle in transaction'
                    AND backend_xid IS NOT NULL AND $1::text[]::regclass[]::oid[] <@ ARRAY(
                        SELECT relation FROM pg_locks WHERE pid = session.pid AND mode = 'RowExclusiveLock'))",
        );
        let observer = self.observer.as_ref().expect("a stalling relay");
        let has_written = has_written.bind(tables).fetch_one(observer);
        has_written.await.unwrap()
    }
}
