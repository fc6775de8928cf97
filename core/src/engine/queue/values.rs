//! Arguments, results and limits for job operations.

use crate::engine::ClaimProof;
use crate::engine::job::Job;
use crate::options::JobSettings;

/// Time at which a job is ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunAt {
    /// At once: the engine's current second.
    Now,
    /// After this many seconds; the sum saturates.
    After(i64),
    /// At this unix second.
    At(i64),
}

impl RunAt {
    /// Returns the unix second at which the job is ready, for a clock that shows `now`.
    #[must_use]
    pub fn resolve(self, now: i64) -> i64 {
        match self {
            Self::Now => now,
            Self::After(delay) => now.saturating_add(delay),
            Self::At(run_at) => run_at,
        }
    }
}

/// A job to enqueue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Enqueue<'a> {
    /// The queue.
    pub queue: &'a str,
    /// The encoded payload, stored as it is.
    pub payload: &'a [u8],
    /// Time at which the job is ready.
    pub run_at: RunAt,
    /// Priority; higher is claimed first.
    pub priority: i64,
    /// Seconds from the enqueue to the job's expiry; `None` is never.
    pub expires: Option<i64>,
    /// Settings that the job carries from its queue's options.
    pub settings: JobSettings,
    /// The encoded headers, if there are any, stored as they are.
    pub headers: Option<&'a str>,
    /// The group. Always `None` unless the engine [supports policies](crate::engine::Policies::has_policies).
    pub group: Option<&'a str>,
    /// For a requeued job, the [`Job::place`] to restore within its group.
    pub requeued_to: Option<i64>,
}

impl<'a> Enqueue<'a> {
    /// Creates a job that is ready now and has no options.
    #[inline]
    #[must_use]
    pub fn new(queue: &'a str, payload: &'a [u8], settings: JobSettings) -> Self {
        Self {
            queue,
            payload,
            run_at: RunAt::Now,
            priority: 0,
            expires: None,
            settings,
            headers: None,
            group: None,
            requeued_to: None,
        }
    }

    /// Returns `true` if the jobs are identical apart from their payloads, so that a statement only
    /// needs to bind the other fields once.
    #[inline]
    #[must_use]
    pub fn are_alike(jobs: &[Self]) -> bool {
        let options = |job: &Self| Self {
            payload: &[],
            ..*job
        };
        jobs.iter()
            .skip(1)
            .all(|job| options(job) == options(&jobs[0]))
    }
}

/// A request to claim jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClaimRequest<'a> {
    /// The queue.
    pub queue: &'a str,
    /// Name of the worker that claims.
    pub worker: &'a str,
    /// Maximum number of jobs to claim; at least 1.
    pub limit: i64,
}

/// A request to claim jobs, with the extra bounds that prefetching needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct BoundedClaim<'a> {
    /// The queue, the worker and the number of jobs.
    pub request: ClaimRequest<'a>,
    /// Stop after the job that brings the total payload size to this many bytes. At least 1.
    pub max_bytes: Option<usize>,
    /// The number of jobs that the worker can start at once, if that is below the limit. May be 0.
    ///
    /// Later jobs are prefetched. The claim ends before the first of them that would be on its
    /// last attempt, and leaves that job untouched. Otherwise a worker crash could kill a job
    /// whose handler never started.
    pub free_slots: Option<i64>,
    /// Whether the caller responds to an error by searching for jobs claimed in its name.
    ///
    /// This matters to an engine that claims in several commits. If the outcome of a later commit
    /// is unknown, such a caller needs the error, while any other caller needs the jobs of the
    /// earlier commits.
    pub can_recover: bool,
}

impl BoundedClaim<'_> {
    /// Returns `true` if one search for jobs may serve both claims.
    ///
    /// A claim with `max_bytes` or `free_slots` shares no search: if its bound ended the search
    /// early, the other caller would conclude that the queue is empty. The claims must also agree
    /// on `can_recover`, because they succeed or fail together.
    #[must_use]
    pub fn shares_with(&self, other: &BoundedClaim<'_>) -> bool {
        self.request.queue == other.request.queue
            && self.can_recover == other.can_recover
            && !self.has_bound()
            && !other.has_bound()
    }

    fn has_bound(&self) -> bool {
        self.max_bytes.is_some() || self.free_slots.is_some()
    }
}

impl<'a> From<ClaimRequest<'a>> for BoundedClaim<'a> {
    fn from(request: ClaimRequest<'a>) -> Self {
        Self {
            request,
            max_bytes: None,
            free_slots: None,
            can_recover: false,
        }
    }
}

/// Identifies one claim of one job. Each claim increments the job's claim count, which never
/// decreases, so the pair of `id` and `claims` is never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ClaimId<'a> {
    /// The queue.
    pub queue: &'a str,
    /// The job's id.
    pub id: i64,
    /// Number of claims of the job, this one included. An engine can [ask](crate::engine::Backend::checks_claim_stamps)
    /// for a stamp to be packed into it.
    pub claims: i64,
}

/// Outcome of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome<'a> {
    /// The job is done. It is deleted, unless [`Policy::keep_done`](crate::Policy::keep_done) keeps
    /// it.
    Done,
    /// The job is pending again after a delay.
    Retry {
        /// Delay in seconds; the sum saturates.
        delay: i64,
        /// The last error.
        error: &'a str,
    },
    /// The job is pending again after a delay. The attempt does not count, and the last error
    /// stays. Without a delay the job keeps its place in the queue.
    Release {
        /// Delay in seconds; the sum saturates.
        delay: i64,
    },
    /// The job is moved to dead storage.
    Dead {
        /// The last error.
        error: &'a str,
    },
}

/// A request to end a claim and record the attempt's outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Settlement<'a> {
    /// The claim to end.
    pub claim: ClaimId<'a>,
    /// The attempt's outcome.
    pub outcome: Outcome<'a>,
    /// The job's encoded output. If any settlement in a call has an output, all the call's outcomes
    /// are [`Outcome::Done`].
    pub output: Option<&'a [u8]>,
    /// Whether finishing the job affects other rows, because it had a unique key, group, policy or
    /// fan-in when it was claimed, or had been requeued.
    pub has_effects: bool,
    /// Whether the job is known to have had a group, but no unique key or fan-in, when it was
    /// claimed. Engines may use this to skip looking for those effects.
    pub is_only_grouped: bool,
    /// Whether the job is known to have been requeued. This implies `has_effects`. An engine that makes compensations
    /// wait for a requeued child's lease may use this to lift that wait, if the settlement ends the job.
    pub was_requeued: bool,
    /// Whether to fail with [`Error::locked`](crate::Error::locked) instead of waiting for another
    /// transaction. Set for the ack in a handler's transaction, where waiting could deadlock: the
    /// other transaction may need rows that the handler has locked.
    pub gives_way: bool,
}

impl<'a> Settlement<'a> {
    /// Creates a settlement for the job's current claim. `queue` is the name in the database.
    #[inline]
    pub(crate) fn of(queue: &'a str, job: &Job, outcome: Outcome<'a>) -> Self {
        let id = job.id;
        let was_requeued = job.run_or_own_id() != id;
        // A rollback can make a requeued child a fan-in's member again while it is running.
        let may_have_fan_in = job.has_fan_in() || was_requeued;
        Self {
            claim: ClaimProof::of(job).claim_id(queue, id),
            outcome,
            output: None,
            has_effects: job.unique_key.is_some()
                || job.group.is_some()
                || job.has_policy
                || may_have_fan_in,
            is_only_grouped: job.group.is_some() && job.unique_key.is_none() && !may_have_fan_in,
            was_requeued,
            gives_way: false,
        }
    }

    /// Creates a settlement that releases the job without a delay.
    #[must_use]
    pub fn release(claim: ClaimId<'a>) -> Self {
        Self {
            claim,
            outcome: Outcome::Release { delay: 0 },
            output: None,
            has_effects: false,
            is_only_grouped: false,
            was_requeued: false,
            gives_way: false,
        }
    }

    /// Returns `true` if the job is pending afterwards.
    #[inline]
    #[must_use]
    pub fn stays_live(&self) -> bool {
        matches!(
            self.outcome,
            Outcome::Retry { .. } | Outcome::Release { .. }
        )
    }
}

/// Maximum number of expired leases that one claim request recovers.
pub const MAX_LAPSED_PER_CLAIM: i64 = 1000;

/// Maximum number of expired jobs that one claim request moves to dead storage.
pub const MAX_EXPIRED_PER_CLAIM: i64 = 200;

/// Maximum number of expired jobs that a fully satisfied claim request moves to dead storage. If
/// there are more, it moves none, so that a backlog of expired jobs doesn't slow down claims.
pub const MAX_EXPIRED_PER_FULL_CLAIM: i64 = 16;

/// The last error of a job whose lease expired on its final attempt.
pub const MAX_ATTEMPTS_EXCEEDED: &str = "max attempts exceeded";

/// The prefix added to a job's last error when its lease expires and it becomes pending again.
///
/// Engines add it at most once, and only if the job has an error. See [`Job::has_lapsed`].
pub const LAPSED_AFTER: &str = "the lease lapsed; an earlier attempt failed: ";

/// The last error of a job that was not done before its expiry.
pub const EXPIRED: &str = "expired";

/// How many jobs a sweep expired and deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Swept {
    /// Number of expired live jobs that were moved to dead storage.
    pub expired: u64,
    /// Number of dead or done jobs that were deleted after their retention.
    pub purged: u64,
}

impl Swept {
    /// Creates the counts of a sweep, for engines.
    ///
    /// ```
    /// let swept = alkstore::Swept::new(2, 1);
    /// assert_eq!((swept.expired, swept.purged), (2, 1));
    /// ```
    #[must_use]
    pub fn new(expired: u64, purged: u64) -> Self {
        Self { expired, purged }
    }
}

/// Result of one step of a sweep.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SweepStep {
    /// Counts of this step.
    pub swept: Swept,
    /// `true` if there may be more to sweep.
    pub more: bool,
}

/// The result of [`Queues::ack_and_claim`](super::Queues::ack_and_claim).
#[derive(Debug)]
#[non_exhaustive]
pub struct HandedOver {
    /// Whether each ack took effect. The store repeats the others separately.
    pub acked: Vec<bool>,
    /// The claimed jobs.
    pub jobs: Vec<Job>,
}

impl HandedOver {
    /// Creates the result, with one entry in `acked` for each ack.
    #[must_use]
    pub fn new(acked: Vec<bool>, jobs: Vec<Job>) -> Self {
        Self { acked, jobs }
    }
}
