//! The exact jobs that a small preview would change.
//!
//! The preview's filters can match different jobs by the time the user confirms. For example, a transaction that began
//! before the preview can commit after it, or a unique key can become free.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use super::Report;

/// Job ids. Their string form is safe in a URL.
pub struct Plan(Vec<i64>);

impl Plan {
    /// Keeps a URL within about 4 KB. Proxies commonly allow 8 KB.
    pub(super) const MAX_JOBS: usize = 200;

    /// Returns `None` if the dry run is unfinished, or would change too many jobs.
    pub fn of(report: &Report) -> Option<Self> {
        let has_all = report.next.is_none() && report.plan.len() as u64 == report.totals.changed;
        has_all.then(|| Self(report.plan.clone()))
    }

    /// Returns the ids, in the order in which the dry run has taken the jobs.
    pub fn into_ids(self) -> Vec<i64> {
        self.0
    }

    pub(super) fn contains(&self, id: i64) -> bool {
        self.0.contains(&id)
    }

    /// Returns whether the preview had reached its limit before this dead job. Dead jobs are read in order of id.
    pub(super) fn ends_before(&self, id: i64, limit: u64) -> bool {
        self.0.len() as u64 >= limit && self.0.last() < Some(&id)
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(i64::to_string)).join("."))
    }
}

impl FromStr for Plan {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        text.split('.')
            .map(str::parse)
            .collect::<Result<_, _>>()
            .map(Self)
    }
}
