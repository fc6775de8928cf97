//! A bulk cancel's position.
//!
//! Workers keep moving jobs between a queue's lists. So a *pass* reads the lists in the order in
//! which a job goes through them, and is repeated to catch jobs that moved backwards or were locked.

use std::fmt;
use std::str::FromStr;

use crate::engine::JobState;
use crate::error::{Error, Result};
use crate::operate::jobs::JobCursor;

/// Bounds the work if a long transaction keeps a job locked.
const MAX_PASSES: u8 = 4;

/// Waiting jobs come first, so that cancelling a group's head or a fan-in's members doesn't start
/// the jobs behind them.
pub(super) const LIVE_STATES: [JobState; 3] =
    [JobState::Waiting, JobState::Pending, JobState::Processing];

/// Where an unfinished bulk cancel or dry run continues. Its string form is safe to use in a URL.
/// See [`BulkCancel::resume`](super::BulkCancel::resume).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CancelCursor {
    pub(super) is_dry_run: bool,
    /// The highest job id when the cancel started.
    pub(super) last_id: i64,
    pub(super) cancelled: u64,
    /// Counts only the current pass.
    pub(super) skipped: u64,
    cancelled_before_pass: u64,
    pass: u8,
    /// An index into [`LIVE_STATES`].
    list: usize,
    pub(super) after: Option<JobCursor>,
}

impl CancelCursor {
    pub(super) fn new(last_id: i64, is_dry_run: bool) -> Self {
        Self {
            is_dry_run,
            last_id,
            cancelled: 0,
            skipped: 0,
            cancelled_before_pass: 0,
            pass: 1,
            list: 0,
            after: None,
        }
    }

    /// Returns the list to read next, or `None` at the end of a pass.
    pub(super) fn state(&self) -> Option<JobState> {
        LIVE_STATES.get(self.list).copied()
    }

    /// Moves to a page, or to the next list if there is none.
    pub(super) fn advance(&mut self, page: Option<JobCursor>) {
        self.after = page;
        if page.is_none() {
            self.list += 1;
        }
    }

    pub(super) fn needs_another_pass(&self) -> bool {
        let had_matches = self.skipped > 0 || self.cancelled > self.cancelled_before_pass;
        // A first pass that finds nothing proves little: the only match may have been retried just
        // after we read the pending jobs.
        self.pass == 1 || (had_matches && self.pass < MAX_PASSES)
    }

    pub(super) fn start_pass(&mut self) {
        self.pass += 1;
        self.cancelled_before_pass = self.cancelled;
        self.skipped = 0;
        self.list = 0;
    }
}

impl fmt::Display for CancelCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            is_dry_run,
            last_id,
            cancelled,
            skipped,
            cancelled_before_pass,
            pass,
            list,
            after,
        } = self;
        write!(
            f,
            "{is_dry_run}_{last_id}_{cancelled}_{skipped}_{cancelled_before_pass}_{pass}_{list}"
        )?;
        after.map_or(Ok(()), |after| write!(f, "_{after}"))
    }
}

impl FromStr for CancelCursor {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let parse = || {
            let mut parts = text.split('_');
            let cursor = Self {
                is_dry_run: parts.next()?.parse().ok()?,
                last_id: parts.next()?.parse().ok()?,
                cancelled: parts.next()?.parse().ok()?,
                skipped: parts.next()?.parse().ok()?,
                cancelled_before_pass: parts.next()?.parse().ok()?,
                pass: parts.next()?.parse().ok()?,
                list: parts.next()?.parse().ok()?,
                after: parts.next().map(str::parse).transpose().ok()?,
            };
            parts.next().is_none().then_some(cursor)
        };
        parse().ok_or_else(|| Error::InvalidArgument {
            argument: "cursor",
            value: text.to_owned(),
            reason: "it is not a bulk cancel's cursor".into(),
        })
    }
}
