//! A position in a scan of retrying or dead jobs.

use std::fmt;
use std::str::FromStr;

use alkstore::Job;
use alkstore::engine::{JobList, JobPosition, PolicyList};

use crate::BoxError;

/// An engine's list that can hold failed jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum List {
    Delayed,
    Expiring,
    /// Holds the jobs that have given up their group's slot while they back off.
    Waiting,
    Dead,
}

impl List {
    const ALL: [Self; 4] = [Self::Delayed, Self::Expiring, Self::Waiting, Self::Dead];

    fn name(self) -> &'static str {
        match self {
            Self::Delayed => "delayed",
            Self::Expiring => "expiring",
            Self::Waiting => "waiting",
            Self::Dead => "dead",
        }
    }

    /// Returns `None` for the list that is a [`PolicyList`].
    pub(super) fn job_list(self) -> Option<JobList> {
        match self {
            Self::Delayed => Some(JobList::Delayed),
            Self::Expiring => Some(JobList::Expiring),
            Self::Waiting => None,
            Self::Dead => Some(JobList::Dead),
        }
    }
}

/// Where to continue. Its string form is safe in a URL, and has no job data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cursor {
    pub(super) list: List,
    pub(super) after: JobPosition,
}

impl Cursor {
    pub(super) fn start(list: List) -> Self {
        Self {
            list,
            after: JobList::START,
        }
    }

    pub(super) fn past(self, job: &Job) -> Self {
        let after = match self.list.job_list() {
            Some(list) => list.position(job),
            None => PolicyList::Waiting.position(job),
        };
        Self { after, ..self }
    }

    /// Skips the jobs that are already due or have expired, where the list's order allows it.
    pub(super) fn skip_until(self, now: i64) -> Self {
        let first = match self.list {
            List::Delayed => [now, i64::MAX, i64::MAX],
            List::Expiring => [0, now, i64::MAX],
            List::Waiting | List::Dead => JobList::START,
        };
        let after = self.after.max(first);
        Self { after, ..self }
    }

    /// Moves on to the next list that can hold retrying jobs.
    pub(super) fn next_list(self) -> Option<Self> {
        let list = match self.list {
            List::Delayed => List::Expiring,
            List::Expiring => List::Waiting,
            List::Waiting | List::Dead => return None,
        };
        Some(Self::start(list))
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [first, second, id] = self.after;
        // The last part tells this apart from a `JobCursor`, which the same flag accepts.
        write!(f, "{}.{first}.{second}.{id}.0", self.list.name())
    }
}

impl FromStr for Cursor {
    type Err = BoxError;

    fn from_str(text: &str) -> Result<Self, BoxError> {
        let parse = || {
            let mut parts = text.split('.');
            let name = parts.next()?;
            let list = List::ALL.into_iter().find(|list| list.name() == name)?;
            let mut number = || parts.next()?.parse::<i64>().ok();
            let after = [number()?, number()?, number()?];
            number()?;
            let cursor = Self { list, after };
            parts.next().is_none().then_some(cursor)
        };
        parse().ok_or_else(|| "invalid page cursor".into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_survives_a_url() {
        for list in List::ALL {
            let cursor = Cursor::start(list).skip_until(7);
            assert_eq!(cursor.to_string().parse::<Cursor>().unwrap(), cursor);
        }
        for text in [
            "",
            "dead.0.0.7",
            "dead.0.0.7.1.1",
            "ready.0.0.7.1",
            "dead.0.0.x.1",
        ] {
            assert!(text.parse::<Cursor>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_cursor_never_goes_back() {
        let cursor: Cursor = "delayed.50.0.7.40".parse().unwrap();
        assert_eq!(cursor.skip_until(49), cursor);
        assert_eq!(cursor.skip_until(60).after[0], 60);
        let next = cursor.next_list().unwrap();
        assert_eq!(next.list, List::Expiring);
    }
}
