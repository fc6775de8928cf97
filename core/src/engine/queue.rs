//! Jobs: the values that the library and an engine exchange, and the operations of an engine on them.

use std::future::Future;
use std::time::Duration;

use alkstore_macros::facade;

use crate::engine::adapter::{self, Completion, NewJob, UniqueJob};
use crate::engine::backend::{Backend, Results, Scope};
use crate::engine::job::Job;
use crate::engine::policy::Policy;
use crate::engine::policy::{Progress, lacks_policies};
use crate::engine::unique::{Enqueued, KeyedEnqueue};
use crate::error::{Error, Result};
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
    /// The group. Only an engine with [`Queues::has_policies`] gets one.
    pub group: Option<&'a str>,
    /// The [`Job::place`] in its group that a requeued job returns to.
    pub requeued_to: Option<i64>,
}

impl<'a> Enqueue<'a> {
    /// Creates a job without options.
    #[inline]
    pub(crate) fn new(queue: &'a str, payload: &'a [u8], settings: JobSettings) -> Self {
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

    /// Returns `true` if the jobs differ at most in their payloads, so that a statement can send the rest once.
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

/// A request to claim jobs that may also be bounded in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct BoundedClaim<'a> {
    /// The queue, the worker and the number of jobs.
    pub request: ClaimRequest<'a>,
    /// The claim ends with the job with which the payloads reach this size; at least 1.
    pub max_bytes: Option<usize>,
}

impl BoundedClaim<'_> {
    /// Returns `true` if one search for jobs may serve both claims. One with a bound shares none: a claim that gets fewer jobs
    /// than it asks for, and fewer bytes, takes the queue for empty.
    #[must_use]
    pub fn shares_with(&self, other: &BoundedClaim<'_>) -> bool {
        self.request.queue == other.request.queue && self.max_bytes.or(other.max_bytes).is_none()
    }
}

impl<'a> From<ClaimRequest<'a>> for BoundedClaim<'a> {
    fn from(request: ClaimRequest<'a>) -> Self {
        Self {
            request,
            max_bytes: None,
        }
    }
}

/// Identity of one claim of one job. Each claim adds one to the job's number of claims, which never
/// decreases, so a pair of id and number is never used twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ClaimId<'a> {
    /// The queue.
    pub queue: &'a str,
    /// The job's id.
    pub id: i64,
    /// Number of claims of the job, this one included.
    pub claims: i64,
}

/// Outcome of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome<'a> {
    /// The job is done. It is deleted, unless [`Policy::keep_done`] keeps it.
    Done,
    /// The job is pending again after a delay.
    Retry {
        /// Delay in seconds; the sum saturates.
        delay: i64,
        /// The last error.
        error: &'a str,
    },
    /// The job is pending again after a delay. The attempt does not count, and the last error stays.
    /// Without a delay the job keeps its place in the queue.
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

/// The end of one claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Settlement<'a> {
    /// The claim to end.
    pub claim: ClaimId<'a>,
    /// The attempt's outcome.
    pub outcome: Outcome<'a>,
    /// The encoded result of a done job. If one settlement of a call has it, all are [`Outcome::Done`].
    pub output: Option<&'a [u8]>,
    /// The end of the job concerns more than its row: at the claim it had a unique key, a group or a policy.
    pub has_effects: bool,
    /// This is the ack in the transaction of a worker's handler. It fails with [`Error::locked`] rather than wait for
    /// another transaction, which may be waiting for the handler's rows.
    pub gives_way: bool,
}

impl<'a> Settlement<'a> {
    /// Creates the end of a job's claim. `queue` is the name in the database.
    #[inline]
    pub(crate) fn of(queue: &'a str, job: &Job, outcome: Outcome<'a>) -> Self {
        let (id, claims) = (job.id, job.claims);
        Self {
            claim: ClaimId { queue, id, claims },
            outcome,
            output: None,
            has_effects: job.unique_key.is_some() || job.group.is_some() || job.has_policy,
            gives_way: false,
        }
    }

    /// Creates the release of a claim, after which its job is ready at once.
    #[must_use]
    pub fn release(claim: ClaimId<'a>) -> Self {
        Self {
            claim,
            outcome: Outcome::Release { delay: 0 },
            output: None,
            has_effects: false,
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

/// Maximum number of lapsed claims that one claim request ends.
pub const MAX_LAPSED_PER_CLAIM: i64 = 1000;

/// Maximum number of expired jobs that one claim request moves to dead storage.
pub const MAX_EXPIRED_PER_CLAIM: i64 = 200;

/// Maximum number of expired jobs that a claim request moves to dead storage if it also hands out
/// as many jobs as it asked for. With more of them it moves none, so that its cost does not grow
/// with their number.
pub const MAX_EXPIRED_PER_FULL_CLAIM: i64 = 16;

/// The last error of a job whose claims lapsed until no attempts were left.
pub const MAX_ATTEMPTS_EXCEEDED: &str = "max attempts exceeded";

/// Text that an engine puts before the last error of a job, once, when its claim lapses and it is pending
/// again. A job without an error keeps none. See [`Job::has_lapsed`].
pub const LAPSED_AFTER: &str = "the lease lapsed; an earlier attempt failed: ";

/// The last error of a job that was not done before its expiry.
pub const EXPIRED: &str = "expired";

/// Counts of a sweep.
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

/// Operations on jobs.
///
/// The store calls [`Queues::enqueue_jobs`], [`Queues::enqueue_keyed`] and [`Queues::settle_claims`]. By default they
/// call their counterparts with exhaustive arguments. An engine that overrides them implements the counterparts with
/// [`Adapter`](super::Adapter).
#[facade]
pub trait Queues: Backend {
    /// Enqueues jobs by the rules of [`Queues::insert_jobs`], which the default calls.
    fn enqueue_jobs(
        &self,
        scope: Scope<'_, Self::Conn>,
        jobs: &[Enqueue<'_>],
    ) -> impl Future<Output = Result<Results<i64>>> + Send {
        adapter::enqueue_jobs(self, scope, jobs)
    }

    /// Enqueues jobs by the rules of [`Queues::insert_unique`], which the default calls. It refuses
    /// [`KeyedEnqueue::longest_s`].
    fn enqueue_keyed(
        &self,
        scope: Scope<'_, Self::Conn>,
        jobs: &[KeyedEnqueue<'_>],
    ) -> impl Future<Output = Result<Results<Enqueued>>> + Send {
        adapter::enqueue_keyed(self, scope, jobs)
    }

    /// Ends claims by the rules of [`Queues::complete_claims`] and [`Queues::ack_with_outputs`], which the default calls.
    fn settle_claims(
        &self,
        scope: Scope<'_, Self::Conn>,
        settlements: &[Settlement<'_>],
    ) -> impl Future<Output = Result<Results<bool>>> + Send {
        adapter::settle_claims(self, scope, settlements)
    }

    /// Ends claims and commits, without waiting for a transaction. Returns `None` for each claim that it has left as it
    /// was, because of a lock. The default calls [`Queues::settle_claims`], which suits an engine with one writer.
    fn try_settle_claims(
        &self,
        settlements: &[Settlement<'_>],
    ) -> impl Future<Output = Result<Results<Option<bool>>>> + Send {
        let landed = self.settle_claims(Scope::AutoCommit, settlements);
        async { Ok(landed.await?.into_iter().map(Some).collect()) }
    }

    /// Does the same for [`Queues::extend_claims`].
    fn try_extend_claims(
        &self,
        claims: &[ClaimId<'_>],
        extend: i64,
    ) -> impl Future<Output = Result<Results<Option<bool>>>> + Send {
        let landed = self.extend_claims(claims, extend);
        async { Ok(landed.await?.into_iter().map(Some).collect()) }
    }

    /// Inserts jobs and returns their ids, ascending. Wakes their queues.
    fn insert_jobs(
        &self,
        scope: Scope<'_, Self::Conn>,
        jobs: &[NewJob<'_>],
    ) -> impl Future<Output = Result<Results<i64>>> + Send;

    /// Inserts jobs whose keys are free, and returns the job of each key. Wakes the queues.
    ///
    /// A key is free without a live job that has it, and if its time after the last job's end is over
    /// ([`UniqueJob::unique_for_s`]). Expired jobs are not live. For a key that is taken, the job's
    /// [`OnConflict`](crate::OnConflict) decides. A replaced job has no attempts and no error. Of the
    /// runs that wait for the end of a job, the last one replaces the others.
    ///
    /// An open transaction that has inserted the same key is waited for.
    fn insert_unique(
        &self,
        scope: Scope<'_, Self::Conn>,
        jobs: &[UniqueJob<'_>],
    ) -> impl Future<Output = Result<Results<Enqueued>>> + Send;

    /// Claims jobs and returns them for each request, in claim order: priority from high to low,
    /// then `run_at`, then id. Expired jobs are never handed out. A [`Policy`] limits the claims, and groups
    /// take turns.
    ///
    /// For each request the engine first ends up to [`MAX_LAPSED_PER_CLAIM`] lapsed claims of the
    /// queue, most overdue first. A job past its expiry ([`EXPIRED`]) or without attempts left
    /// ([`MAX_ATTEMPTS_EXCEEDED`]) moves to dead storage, the others are pending again.
    ///
    /// It also moves expired jobs to dead storage, most overdue first: up to
    /// [`MAX_EXPIRED_PER_CLAIM`] if the request got fewer jobs than it asked for; otherwise all,
    /// provided there are at most [`MAX_EXPIRED_PER_FULL_CLAIM`].
    fn claim_jobs(
        &self,
        requests: &[ClaimRequest<'_>],
    ) -> impl Future<Output = Result<Vec<Vec<Job>>>> + Send;

    /// Claims jobs as [`Queues::claim_jobs`] does, and stops at a number of bytes. The default ignores that bound.
    fn claim_bounded(
        &self,
        claims: &[BoundedClaim<'_>],
    ) -> impl Future<Output = Result<Vec<Vec<Job>>>> + Send {
        adapter::claim_bounded(self, claims)
    }

    /// Ends claims and returns for each whether it took effect. It does not if the job is not
    /// processing, is held by another claim, or the claim has lapsed; then nothing changes. A job
    /// that is ready again wakes its queue.
    fn complete_claims(
        &self,
        scope: Scope<'_, Self::Conn>,
        ends: &[Completion<'_>],
    ) -> impl Future<Output = Result<Results<bool>>> + Send;

    /// Sets the deadlines of claims to now plus `extend` seconds. Returns `false` for each claim for
    /// which [`Queues::complete_claims`] does.
    fn extend_claims(
        &self,
        claims: &[ClaimId<'_>],
        extend: i64,
    ) -> impl Future<Output = Result<Results<bool>>> + Send;

    /// Returns the time until the next pending job of a queue is ready or its next claim lapses: zero
    /// if there is a job to claim, `None` without any live job. A limit or a rate prolongs it.
    fn next_ready(&self, queue: &str) -> impl Future<Output = Result<Option<Duration>>> + Send;

    /// Returns those of the queues that have no live job, so that a drain need not ask them one by one. It may leave out
    /// any; the default returns none.
    fn empty_queues(&self, queues: &[&str]) -> impl Future<Output = Result<Vec<String>>> + Send {
        let _ = queues;
        async { Ok(Vec::new()) }
    }

    /// Deletes a live job, claimed or not. Returns `false` if there is none.
    fn cancel_job(&self, queue: &str, id: i64) -> impl Future<Output = Result<bool>> + Send;

    /// Deletes a live job as [`Queues::cancel_job`] does, in a scope. The default fails.
    fn cancel_job_in(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        id: i64,
    ) -> impl Future<Output = Result<bool>> + Send {
        let _ = (scope, queue, id);
        let lack = "the engine lacks `Queues::cancel_job_in`";
        async move { Err(Error::database("cancelling a job failed", lack)) }
    }

    /// Returns the id of the live job that has a unique key. The default fails.
    fn find_unique(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        key: &str,
    ) -> impl Future<Output = Result<Option<i64>>> + Send {
        let _ = (scope, queue, key);
        let lack = "the engine lacks `Queues::find_unique`";
        async move { Err(Error::database("reading a unique key failed", lack)) }
    }

    /// Returns the job: live, dead, or done and within its retention.
    fn find_job(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        id: i64,
    ) -> impl Future<Output = Result<Option<Job>>> + Send;

    /// Returns up to `limit` live jobs of the queue with ids greater than `after`, ascending. It may
    /// read the jobs of other queues to find them.
    fn read_jobs(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        after: i64,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<Job>>> + Send;

    /// Does one step of a sweep in a commit of its own: moves expired live jobs of the queue to
    /// dead storage ([`EXPIRED`]), most overdue first, and deletes dead and done jobs after their retention.
    /// A step covers at most [`MAX_PER_STEP`](crate::engine::MAX_PER_STEP) jobs, and at least one if there is
    /// any.
    fn sweep_jobs(&self, queue: &str) -> impl Future<Output = Result<SweepStep>> + Send;

    /// Moves a live job to dead storage ([`EXPIRED`]) if it has expired and no transaction holds it. The default leaves
    /// that to the next claim or sweep.
    fn expire_job(&self, queue: &str, id: i64) -> impl Future<Output = Result<()>> + Send {
        let _ = (queue, id);
        async { Ok(()) }
    }

    /// Returns `true` if the engine has policies, groups, done jobs and progress. It then implements the methods
    /// below and those of [`Operate`](super::Operate) for them, and its claims, completions and sweeps follow the
    /// [`Policy`]. The end of a job with a group or a policy wakes its queue.
    fn has_policies(&self) -> bool {
        false
    }

    /// Stores a valid policy, or deletes it if it is empty, and wakes the queue. The default fails.
    fn set_policy(&self, queue: &str, policy: Policy) -> impl Future<Output = Result<()>> + Send {
        let _ = (queue, policy);
        async { Err(lacks_policies("setting a policy failed")) }
    }

    /// Returns the policy of a queue. The default is the empty one.
    fn read_policy(&self, queue: &str) -> impl Future<Output = Result<Policy>> + Send {
        let _ = queue;
        async { Ok(Policy::default()) }
    }

    /// Makes the next claim of a queue's rate due `by_us` microseconds earlier, or later for a negative number. A running
    /// [`Clock`](crate::testing::Clock) moves by whole seconds, so a drain lets parts of a second pass this way. The
    /// default does nothing.
    fn shift_rate(&self, queue: &str, by_us: i64) -> impl Future<Output = Result<()>> + Send {
        let _ = (queue, by_us);
        async { Ok(()) }
    }

    /// Acks claims as [`Queues::complete_claims`] does, with one output for each. A job that is kept has its
    /// output. The default fails.
    fn ack_with_outputs(
        &self,
        scope: Scope<'_, Self::Conn>,
        acks: &[Completion<'_>],
        outputs: &[Option<&[u8]>],
    ) -> impl Future<Output = Result<Results<bool>>> + Send {
        let _ = (scope, acks, outputs);
        async { Err(lacks_policies("saving an output failed")) }
    }

    /// Stores the progress of the claims that hold. Returns `true` for each that it has put off, because its row is
    /// locked. The default fails.
    fn save_progress(
        &self,
        reports: &[Progress<'_>],
    ) -> impl Future<Output = Result<Results<bool>>> + Send {
        let _ = reports;
        async { Err(lacks_policies("saving progress failed")) }
    }

    /// Returns those of `ids` that are not live jobs of the queue, or have expired. The default fails.
    fn ended_jobs(
        &self,
        queue: &str,
        ids: &[i64],
    ) -> impl Future<Output = Result<Vec<i64>>> + Send {
        let _ = (queue, ids);
        async { Err(lacks_policies("waiting for jobs failed")) }
    }
}
