//! Paginated listing of a queue's jobs.
//!
//! Listings reuse the claim indexes, because a dedicated index would add writes for every job.
//! Pending jobs therefore come from several separately ordered lists, which are read one after
//! another. A cursor names a list and a position in it. See `docs/decisions/operating.md`.

use std::fmt;
use std::str::FromStr;

use super::lists::number;
use crate::engine::{Engine, Job, JobList, JobPosition, JobState, PolicyList};
use crate::error::{Error, Result};
use crate::queue::Queue;

/// Maximum number of jobs in a page.
pub(super) const MAX_PAGE: usize = 1000;

const OTHER_STATE: &str = "the cursor is for jobs in another state";

/// A pagination cursor for [`Queue::jobs`]. Its string form is safe to use in a URL.
///
/// ```
/// use alkstore::JobCursor;
///
/// let cursor: JobCursor = "dead.0.0.7".parse()?;
/// assert_eq!(cursor.to_string(), "dead.0.0.7");
/// # Ok::<_, alkstore::Error>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JobCursor {
    list: List,
    after: JobPosition,
}

/// One of the lists that an engine keeps in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum List {
    Jobs(JobList),
    Policy(PolicyList),
    Suspended,
}

impl JobCursor {
    /// Skips the pending jobs that were ready when they were enqueued.
    pub(super) const OPENED: Self = Self {
        list: List::Policy(PolicyList::Opened),
        after: JobList::START,
    };

    /// Skips the pending jobs that are due at `second`, as far as the lists' order allows.
    pub(super) fn delayed_after(second: i64) -> Self {
        Self {
            list: List::Jobs(JobList::Delayed),
            after: [second, i64::MAX, i64::MAX],
        }
    }

    pub(super) fn dead_from(id: i64) -> Self {
        Self {
            list: List::Jobs(JobList::Dead),
            after: [0, 0, id.saturating_sub(1)],
        }
    }

    /// Returns the id of the last job that was listed.
    pub(super) fn id(self) -> i64 {
        self.after[2]
    }

    pub(super) fn suspension(suspended_at: i64, run_id: i64) -> Self {
        Self {
            list: List::Suspended,
            after: [0, suspended_at, run_id],
        }
    }

    pub(super) fn as_suspension(self) -> Result<(i64, i64)> {
        if self.list != List::Suspended {
            return Err(invalid(&self.to_string(), OTHER_STATE));
        }
        let [_, suspended_at, run_id] = self.after;
        Ok((suspended_at, run_id))
    }
}

/// A page of jobs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct JobPage {
    /// The jobs.
    pub jobs: Vec<Job>,
    /// The cursor for the next page, or `None` if there were no more jobs when this page was read.
    pub next: Option<JobCursor>,
}

/// The name of each list in a cursor's string form.
const LISTS: [(List, &str); 10] = [
    (List::Suspended, "suspended"),
    (List::Policy(PolicyList::Opened), "opened"),
    (List::Policy(PolicyList::Waiting), "waiting"),
    (List::Policy(PolicyList::Done), "done"),
    (List::Policy(PolicyList::Cancelled), "cancelled"),
    (List::Jobs(JobList::Ready), "ready"),
    (List::Jobs(JobList::Delayed), "delayed"),
    (List::Jobs(JobList::Expiring), "expiring"),
    (List::Jobs(JobList::Processing), "processing"),
    (List::Jobs(JobList::Dead), "dead"),
];

impl fmt::Display for JobCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = LISTS.iter().find(|(list, _)| *list == self.list);
        let [first, second, id] = self.after;
        write!(
            f,
            "{}.{first}.{second}.{id}",
            name.map_or("", |(_, name)| name)
        )
    }
}

impl FromStr for JobCursor {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let parse = || {
            let mut parts = text.split('.');
            let name = parts.next()?;
            let (list, _) = LISTS.iter().find(|(_, known)| *known == name)?;
            let mut number = || parts.next()?.parse().ok();
            let after = [number()?, number()?, number()?];
            parts
                .next()
                .is_none()
                .then_some(Self { list: *list, after })
        };
        parse().ok_or_else(|| invalid(text, "it is not a valid page cursor"))
    }
}

fn invalid(cursor: &str, reason: &'static str) -> Error {
    Error::InvalidArgument {
        argument: "after",
        value: cursor.to_owned(),
        reason: reason.into(),
    }
}

/// # Listing jobs
impl<E: Engine> Queue<E> {
    /// Lists the jobs in `state`, one page at a time.
    ///
    /// A page has up to `limit` jobs, and never more than 1000. For `after`, pass `None` to get the
    /// first page, and [`JobPage::next`] to continue.
    ///
    /// The order depends on the state:
    ///
    /// - Pending jobs are roughly in claim order: jobs that were ready when enqueued, then jobs
    ///   admitted by their group (by id), then delayed jobs (by time), then jobs with an expiry.
    /// - Processing jobs are ordered by when their lease expires.
    /// - Dead and waiting jobs are ordered by id.
    /// - Done jobs are ordered by when their retention ends, latest first.
    ///
    /// Only the returned jobs are read, but the whole page is held in memory. If payloads can be
    /// large, use [`Queue::jobs_within`].
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidArgument`] if `after` came from listing a different state.
    /// - [`Error::Database`] if the database call fails.
    ///
    /// # Cancel safety
    ///
    /// This method only reads, so it is cancel safe.
    ///
    /// ```
    /// # use alkstore::{Engine, JobState, Queue, Result};
    /// # async fn example<E: Engine>(mail: Queue<E>) -> Result<()> {
    /// let mut after = None;
    /// loop {
    ///     let page = mail.jobs(JobState::Dead, after, 100).await?;
    ///     for job in &page.jobs {
    ///         println!("{} died of {:?}", job.id, job.last_error);
    ///     }
    ///     match page.next {
    ///         Some(next) => after = Some(next),
    ///         None => return Ok(()),
    ///     }
    /// }
    /// # }
    /// ```
    pub async fn jobs(
        &self,
        state: JobState,
        after: Option<JobCursor>,
        limit: usize,
    ) -> Result<JobPage> {
        self.jobs_within(state, after, limit, usize::MAX).await
    }

    /// Like [`Queue::jobs`], but also limits the size of the page.
    ///
    /// The page ends with the job that brings the total size of payloads and errors to `bytes` or
    /// more. A short page therefore isn't always the last, so check [`JobPage::next`]. Third-party
    /// engines may ignore `bytes`.
    ///
    /// # Errors
    ///
    /// As for [`Queue::jobs`].
    ///
    /// # Cancel safety
    ///
    /// This method only reads, so it is cancel safe.
    ///
    /// ```
    /// # use alkstore::{Engine, JobState, Queue, Result};
    /// # async fn example<E: Engine>(mail: Queue<E>) -> Result<()> {
    /// let page = mail.jobs_within(JobState::Dead, None, 100, 1 << 20).await?;
    /// let is_last = page.next.is_none();
    /// # Ok(()) }
    /// ```
    pub async fn jobs_within(
        &self,
        state: JobState,
        after: Option<JobCursor>,
        limit: usize,
        bytes: usize,
    ) -> Result<JobPage> {
        let lists: &[List] = match state {
            JobState::Waiting => &[List::Policy(PolicyList::Waiting)],
            JobState::Done => &[List::Policy(PolicyList::Done)],
            JobState::Cancelled => &[List::Policy(PolicyList::Cancelled)],
            JobState::Pending => &[
                List::Jobs(JobList::Ready),
                List::Policy(PolicyList::Opened),
                List::Jobs(JobList::Delayed),
                List::Jobs(JobList::Expiring),
            ],
            JobState::Processing => &[List::Jobs(JobList::Processing)],
            JobState::Dead => &[List::Jobs(JobList::Dead)],
        };
        let first = match after {
            None => Some(0),
            Some(after) => lists.iter().position(|list| *list == after.list),
        };
        let other_state = || {
            invalid(
                &after.map(|after| after.to_string()).unwrap_or_default(),
                OTHER_STATE,
            )
        };
        let first = first.ok_or_else(other_state)?;
        let engine = self.engine_if_open()?;
        let limit = limit.min(MAX_PAGE);
        let mut bytes = bytes.max(1);
        let mut page = JobPage {
            jobs: Vec::new(),
            next: after,
        };
        for &list in &lists[first..] {
            let missing = limit - page.jobs.len();
            if missing == 0 || bytes == 0 {
                return Ok(page);
            }
            let start = after.filter(|after| after.list == list);
            let start = start.map_or(JobList::START, |after| after.after);
            let queue = self.shared_name();
            let rows = number(missing);
            let size = number(bytes);
            let jobs = match list {
                List::Jobs(list) => {
                    engine
                        .list_jobs_within(queue, list, start, rows, size)
                        .await?
                }
                List::Suspended => return Err(other_state()),
                List::Policy(PolicyList::Cancelled) if !engine.has_runs() => Vec::new(),
                List::Policy(list) => {
                    engine
                        .list_policy_jobs(queue, list, start, rows, size)
                        .await?
                }
            };
            bytes = bytes.saturating_sub(jobs.iter().map(Job::page_bytes).sum());
            if let Some(last) = jobs.last() {
                let after = match list {
                    List::Jobs(list) => list.position(last),
                    List::Policy(list) => list.position(last),
                    List::Suspended => return Err(other_state()),
                };
                page.next = Some(JobCursor { list, after });
            }
            page.jobs
                .extend(jobs.into_iter().map(|job| self.named(job)));
        }
        if page.jobs.len() < limit && bytes > 0 {
            page.next = None;
        }
        Ok(page)
    }
}
