//! A position in one of the engine's lists of jobs.

use std::fmt;
use std::str::FromStr;

use alkstore::Job;
use alkstore::engine::{JobList, JobPosition, PolicyList};

use crate::BoxError;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum List {
    Jobs(JobList),
    Policy(PolicyList),
    NewestDead,
}

impl List {
    pub const READY: Self = Self::Jobs(JobList::Ready);
    pub const OPENED: Self = Self::Policy(PolicyList::Opened);
    /// Also holds the jobs whose delay has ended.
    pub const DELAYED: Self = Self::Jobs(JobList::Delayed);
    pub const EXPIRING: Self = Self::Jobs(JobList::Expiring);
    /// Also holds the jobs that have given up their place in a group during a delay.
    pub const WAITING: Self = Self::Policy(PolicyList::Waiting);
    pub const PROCESSING: Self = Self::Jobs(JobList::Processing);
    pub const DEAD: Self = Self::NewestDead;
    pub const DONE: Self = Self::Policy(PolicyList::Done);
    pub const CANCELLED: Self = Self::Policy(PolicyList::Cancelled);

    /// The lists that can hold a job which isn't due yet.
    pub const NOT_DUE: &[Self] = &[Self::DELAYED, Self::EXPIRING, Self::WAITING];

    /// The same names as in a `JobCursor`.
    const NAMES: [(Self, &str); 9] = [
        (Self::READY, "ready"),
        (Self::OPENED, "opened"),
        (Self::DELAYED, "delayed"),
        (Self::EXPIRING, "expiring"),
        (Self::WAITING, "waiting"),
        (Self::PROCESSING, "processing"),
        (Self::DEAD, "dead"),
        (Self::DONE, "done"),
        (Self::CANCELLED, "cancelled"),
    ];
}

/// Where to continue. Its string form is safe in a URL, and has no job data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cursor {
    pub list: List,
    pub(super) after: JobPosition,
}

impl Cursor {
    pub fn start(list: List) -> Self {
        Self {
            list,
            after: JobList::START,
        }
    }

    pub fn past(self, job: &Job) -> Self {
        let after = match self.list {
            List::Jobs(list) => list.position(job),
            List::Policy(list) => list.position(job),
            List::NewestDead => [0, 0, !job.id],
        };
        Self { after, ..self }
    }

    /// Skips the jobs that are already due or have expired, where the list's order allows it.
    pub fn skip_until(self, now: i64) -> Self {
        let first = match self.list {
            List::DELAYED => [now, i64::MAX, i64::MAX],
            List::EXPIRING => [0, now, i64::MAX],
            _ => JobList::START,
        };
        let after = self.after.max(first);
        Self { after, ..self }
    }

    /// Moves on to the start of the next of these lists.
    pub fn next_list(self, lists: &[List]) -> Option<Self> {
        let mut rest = lists.iter().skip_while(|list| **list != self.list);
        rest.nth(1).copied().map(Self::start)
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [first, second, id] = self.after;
        let name = List::NAMES.iter().find(|(list, _)| *list == self.list);
        // The last part tells this apart from a `JobCursor`, which the same flag accepts.
        write!(
            f,
            "{}.{first}.{second}.{id}.0",
            name.map_or("", |(_, name)| name)
        )
    }
}

impl FromStr for Cursor {
    type Err = BoxError;

    fn from_str(text: &str) -> Result<Self, BoxError> {
        let parse = || {
            let mut parts = text.split('.');
            let name = parts.next()?;
            let (list, _) = List::NAMES.into_iter().find(|(_, known)| *known == name)?;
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
        for (list, _) in List::NAMES {
            let cursor = Cursor::start(list).skip_until(7);
            assert_eq!(cursor.to_string().parse::<Cursor>().unwrap(), cursor);
        }
        for text in [
            "",
            "dead.0.0.7",
            "dead.0.0.7.1.1",
            "other.0.0.7.1",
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
        let next = cursor.next_list(List::NOT_DUE).unwrap();
        assert_eq!(next.list, List::EXPIRING);
    }
}
