//! A bulk operation's position.
//!
//! Workers keep moving jobs between a queue's lists. So a cancel's *pass* reads the lists in the order in
//! which a job goes through them, and is repeated to catch jobs that moved backwards or were locked.

use std::fmt;
use std::str::FromStr;

use crate::error::{Error, Result};
use crate::operate::jobs::JobCursor;

/// Bounds the work if a long transaction keeps a job locked.
const MAX_PASSES: u8 = 4;

/// Where an unfinished bulk cancel or dry run continues. Its string form is safe to use in a URL.
/// See [`BulkCancel::resume`](crate::BulkCancel::resume).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CancelCursor {
    pub(super) is_dry_run: bool,
    /// Jobs with higher ids were enqueued during the operation.
    pub(super) last_id: i64,
    /// The second in which the operation began, if it must leave out the jobs that have run since.
    pub(super) started_at: Option<i64>,
    pub(super) changed: u64,
    /// Counts only the current pass.
    pub(super) skipped: u64,
    changed_before_pass: u64,
    pass: u8,
    /// An index into the states that the action examines.
    pub(super) list: usize,
    pub(super) after: Option<JobCursor>,
}

impl CancelCursor {
    pub(super) fn new(is_dry_run: bool) -> Self {
        Self {
            is_dry_run,
            last_id: i64::MAX,
            started_at: None,
            changed: 0,
            skipped: 0,
            changed_before_pass: 0,
            pass: 1,
            list: 0,
            after: None,
        }
    }

    pub(super) fn count_change(&mut self, new_id: Option<i64>) {
        self.changed += 1;
        self.last_id = new_id.map_or(self.last_id, |id| self.last_id.min(id - 1));
    }

    /// Moves to a page, or to the next list if there is none.
    pub(super) fn advance(&mut self, page: Option<JobCursor>) {
        self.after = page;
        if page.is_none() {
            self.list += 1;
        }
    }

    pub(super) fn needs_another_pass(&self) -> bool {
        let had_matches = self.skipped > 0 || self.changed > self.changed_before_pass;
        // A first pass that finds nothing proves little: the only match may have been retried just
        // after we read the pending jobs.
        self.pass == 1 || (had_matches && self.pass < MAX_PASSES)
    }

    pub(super) fn start_pass(&mut self) {
        self.pass += 1;
        self.changed_before_pass = self.changed;
        self.skipped = 0;
        self.list = 0;
    }
}

impl fmt::Display for CancelCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            is_dry_run,
            last_id,
            started_at,
            changed,
            skipped,
            changed_before_pass,
            pass,
            list,
            after,
        } = self;
        write!(
            f,
            "{is_dry_run}_{last_id}_{changed}_{skipped}_{changed_before_pass}_{pass}_{list}"
        )?;
        after.map_or(Ok(()), |after| write!(f, "_{after}"))?;
        started_at.map_or(Ok(()), |second| write!(f, "~{second}"))
    }
}

impl FromStr for CancelCursor {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let parse = || {
            let (position, started_at) = text.split_once('~').unzip();
            let mut parts = position.unwrap_or(text).split('_');
            let cursor = Self {
                is_dry_run: parts.next()?.parse().ok()?,
                last_id: parts.next()?.parse().ok()?,
                started_at: started_at.map(str::parse).transpose().ok()?,
                changed: parts.next()?.parse().ok()?,
                skipped: parts.next()?.parse().ok()?,
                changed_before_pass: parts.next()?.parse().ok()?,
                pass: parts.next()?.parse().ok()?,
                list: parts.next()?.parse().ok()?,
                after: parts.next().map(str::parse).transpose().ok()?,
            };
            parts.next().is_none().then_some(cursor)
        };
        parse().ok_or_else(|| Error::InvalidArgument {
            argument: "cursor",
            value: text.to_owned(),
            reason: "it is not a bulk operation's cursor".into(),
        })
    }
}
