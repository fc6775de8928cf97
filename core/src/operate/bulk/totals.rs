//! What a bulk operation has done and left.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The number of skipped jobs that are named for each reason. Their ids must fit on one line.
const MAX_SKIPPED_IDS: usize = 5;

/// Why a selected job was left alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SkipReason {
    /// It was locked, or was claimed after it was listed.
    Busy,
    /// Its delay is over.
    NotDelayed,
    /// Someone else has requeued or deleted it.
    NotDead,
    /// A live job has its key, or an earlier dead one has to run first.
    KeyIsTaken,
    /// A newer job with its key has succeeded.
    Superseded,
    /// It is a saga that was rolled back.
    RolledBack,
    /// It is a saga whose pivot may have taken effect.
    InDoubt,
    /// It owes, but its handler has returned `Ok`.
    RefusedSuccess,
    /// It is a saga's child with a cancellation request.
    CancelledChild,
    /// A workflow has called or joined it, and gets its failure.
    CalledChild,
    /// Another job may have had its key since it died.
    KeyWasReused,
    /// Its queue has a death handler.
    DeathHandler,
    /// It is a live compensation.
    Compensation,
    /// It is a compensation that has failed.
    DeadCompensation,
    /// It didn't die of a `try_step`.
    NoFailedStep,
    /// Its restart would do more than try the step again.
    NeedsReview,
    /// Its restart was refused.
    Refused,
}

impl SkipReason {
    /// Returns whether [`BulkOpts::accepts_risks`](super::BulkOpts::accepts_risks) would include the job.
    #[must_use]
    pub fn is_risk(self) -> bool {
        matches!(
            self,
            Self::CalledChild | Self::KeyWasReused | Self::DeathHandler
        )
    }
}

/// The jobs that were skipped for one reason.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Skipped {
    /// How many there are.
    pub count: u64,
    /// The first few.
    pub first_ids: Vec<i64>,
}

/// A bulk operation's counts.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Totals {
    /// Includes the jobs that weren't selected.
    pub examined: u64,
    /// In a dry run, the jobs that would be changed.
    pub changed: u64,
    /// The selected jobs that were left alone.
    pub skipped: BTreeMap<SkipReason, Skipped>,
}

impl Totals {
    /// Counts a skipped job.
    pub fn skip(&mut self, id: i64, reason: SkipReason) {
        let skipped = self.skipped.entry(reason).or_default();
        skipped.count = skipped.count.saturating_add(1);
        if skipped.first_ids.len() < MAX_SKIPPED_IDS {
            skipped.first_ids.push(id);
        }
    }
}
