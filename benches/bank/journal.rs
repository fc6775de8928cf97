//! The record outside the database: clients write notes to a pipe, and the parent keeps them.

use std::io::Write as _;
use std::ops::Range;
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};

use crate::books::Kind;
use crate::disk::LogEnd;
use crate::lag::Standby;
use crate::operator::Action;

/// Unix time in microseconds.
pub(crate) type Micros = i64;
pub(crate) const SECOND: Micros = 1_000_000;

/// An observation of a client.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Note {
    Acked(Ack),
    RolledBack(i64),
    /// The commit of this transfer returned an error.
    InDoubt {
        id: i64,
        during: Range<Micros>,
    },
    /// The outbox delivered the message of this transfer.
    Delivered(i64),
    /// A handler or reader was given a job or event that this transfer had sent.
    Received(Kind, i64),
    /// The lock was granted with this fencing token.
    Granted(i64),
    /// An attempt wrote an entry, which may yet roll back.
    Attempted(Kind),
    /// A claim on the limited queue was valid throughout this time.
    Held {
        group: i64,
        during: Range<Micros>,
    },
    /// A job of the rated queue was claimed at some point of this time.
    Claimed(Range<Micros>),
    Requeued(u64),
    Operated {
        action: Action,
        took_effect: bool,
    },
    /// A charge reached the provider after its compensation.
    ChargeRefused,
    Woken {
        process: u32,
    },
    /// A sync of the log has ended. Both fields are from its start.
    Synced {
        end: LogEnd,
        at: Micros,
    },
    /// A workflow waits for the standby to leave this state.
    WaitsWhile(Standby),
    WriteRefused,
    CallFailed(String),
    /// The client starts no more business.
    Closed,
}

/// A promise of the store: the books have this entry, or will get it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Ack {
    pub(crate) kind: Kind,
    pub(crate) id: i64,
    /// Bounds of the time of the commit.
    pub(crate) during: Range<Micros>,
}

/// The notes between two power cuts.
#[derive(Debug)]
pub(crate) struct Epoch {
    pub(crate) notes: Vec<Note>,
    /// Time of the last sync, if the epoch ended with a cut under `Synchronous::Normal`.
    pub(crate) may_lose_after: Option<Micros>,
    /// The periods whose commits a failover may have lost. Each begins before the standby is cut
    /// off, and ends before clients can reach it as the new primary.
    pub(crate) lags: Vec<Range<Micros>>,
}

impl Epoch {
    /// Returns the lags that may have lost a commit made at some point of this time.
    pub(crate) fn lags_during(&self, time: &Range<Micros>) -> impl Iterator<Item = &Range<Micros>> {
        self.lags
            .iter()
            .filter(|lag| lag.start <= time.end && time.start <= lag.end)
    }

    pub(crate) fn lagged(&self, time: &Range<Micros>) -> bool {
        self.lags_during(time).next().is_some()
    }
}

impl Note {
    /// Sends the note. A short write to a pipe is atomic, so a kill tears no line.
    pub(crate) fn send(&self) {
        let line = serde_json::to_string(self).map(|line| line + "\n");
        if !line.is_ok_and(|line| std::io::stdout().write_all(line.as_bytes()).is_ok()) {
            std::process::exit(2);
        }
    }

    pub(crate) fn acks(&self, kind: Kind) -> bool {
        matches!(self, Self::Acked(ack) if ack.kind == kind)
    }
}

pub(crate) fn ack(kind: Kind, id: i64, begun: Micros) {
    Note::Acked(Ack {
        kind,
        id,
        during: begun..now(),
    })
    .send();
}

pub(crate) fn now() -> Micros {
    let time = UNIX_EPOCH.elapsed().unwrap_or_default();
    time.as_micros().try_into().unwrap_or(Micros::MAX)
}
