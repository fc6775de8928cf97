//! The engine trait for jobs.

mod values;

use std::future::Future;
use std::time::Duration;

use alkstore_macros::facade;
use futures::future::BoxFuture;

use crate::engine::job::Job;
use crate::engine::unique::{Enqueued, KeyedEnqueue};
use crate::engine::{Backend, Results, Scope};
use crate::error::{Error, Result};
pub use values::*;

/// Operations on jobs.
///
/// The required methods provide basic queues and unique jobs. [`Policies`](super::Policies),
/// [`FanIns`](super::FanIns) and [`Workflows`](super::Workflows) build on them.
#[facade]
pub trait Queues: Backend {
    /// Enqueues jobs, wakes their queues, and returns their ids in ascending order.
    ///
    /// **Required.**
    fn enqueue_jobs(
        &self,
        scope: Scope<'_, Self::Conn>,
        jobs: &[Enqueue<'_>],
    ) -> impl Future<Output = Result<Results<i64>>> + Send;

    /// Enqueues each job whose unique key is free, and wakes the queues. Returns the job that holds
    /// each key.
    ///
    /// **Required.** Debouncing is optional: without it, return [`Error::unsupported`] if
    /// [`KeyedEnqueue::longest_s`] is set.
    ///
    /// A key is taken while its job is live, and for [`KeyedEnqueue::unique_for_s`] seconds after the
    /// job finishes. Expired jobs don't count as live. If the key is taken, apply the new job's
    /// [`OnConflict`](crate::OnConflict). Replacing a job clears its attempts and last error. If
    /// several reruns are requested while a job is processing, keep only the latest.
    ///
    /// With workflows, replacing a job deletes its cancellation requests, and a ready job keeps its
    /// place in the queue. A job that has [begun](super::Workflows::begin_run) a workflow, or has both
    /// a request and signals, counts as processing.
    ///
    /// If an open transaction has inserted the same key, wait for that transaction, unless
    /// [`KeyedEnqueue::gives_way`] applies.
    fn enqueue_keyed(
        &self,
        scope: Scope<'_, Self::Conn>,
        jobs: &[KeyedEnqueue<'_>],
    ) -> impl Future<Output = Result<Results<Enqueued>>> + Send;

    /// Claims jobs within each [`BoundedClaim`]'s bounds. Returns one list per request, ordered by
    /// descending priority, then `run_at`, then id.
    ///
    /// **Required.** An engine may ignore the bounds, but workers then prefetch without regard to
    /// size or attempts.
    ///
    /// Never return an expired job. Respect the queue's [`Policy`](crate::Policy), and serve groups round-robin.
    /// Each request also does some maintenance on its queue, most overdue jobs first:
    ///
    /// - Before claiming, recover up to [`MAX_LAPSED_PER_CLAIM`] jobs whose leases have expired.
    ///   Such a job dies if it has itself expired ([`EXPIRED`]) or has no attempts left
    ///   ([`MAX_ATTEMPTS_EXCEEDED`]). Otherwise it becomes pending again.
    /// - Move expired jobs to dead storage. If the request got fewer jobs than it asked for, move
    ///   up to [`MAX_EXPIRED_PER_CLAIM`]. Otherwise move all of them, but only if there are at most
    ///   [`MAX_EXPIRED_PER_FULL_CLAIM`].
    ///
    /// With workflows, set `Job::is_unstarted` if the job has a [`run_id`](Job::run_id), but has never
    /// begun a workflow.
    fn claim_bounded(
        &self,
        claims: &[BoundedClaim<'_>],
    ) -> impl Future<Output = Result<Vec<Vec<Job>>>> + Send;

    /// Records the outcomes of attempts, and returns whether each one took effect. Stores an ack's
    /// [output](Settlement::output) if the done job is kept.
    ///
    /// **Required.** Only an engine with policies receives outputs.
    ///
    /// Return `false` and leave the job unchanged if it isn't processing, another claim holds it,
    /// or the lease has expired. Wake the queue if a job becomes ready again.
    ///
    /// With workflows, keep the job's [error history](super::Workflows#error-histories). Under
    /// [`free_group_on_retry`](crate::Policy::free_group_on_retry()), a grouped job that is retried or
    /// released with a delay becomes a delayed, waiting job.
    fn settle_claims(
        &self,
        scope: Scope<'_, Self::Conn>,
        settlements: &[Settlement<'_>],
    ) -> impl Future<Output = Result<Results<bool>>> + Send;

    /// Settles claims and commits, skipping any that would have to wait for another transaction's
    /// lock. Returns `None` for each skipped claim.
    ///
    /// **Optional** (concurrent writers). The default calls [`Queues::settle_claims`], so one
    /// locked job blocks the others. That is fine for a single-writer engine.
    fn try_settle_claims(
        &self,
        settlements: &[Settlement<'_>],
    ) -> impl Future<Output = Result<Results<Option<bool>>>> + Send {
        let applied = self.settle_claims(Scope::AutoCommit, settlements);
        async { Ok(applied.await?.into_iter().map(Some).collect()) }
    }

    /// Returns whether [`Queues::ack_and_claim`] is implemented.
    ///
    /// **Optional** (performance). The default returns `false`.
    fn can_ack_and_claim(&self) -> bool {
        false
    }

    /// Acks jobs and then claims from their queue, in one commit. Workers call this under a limit or
    /// in busy groups, where the claim depends on the acks. None of the acks has an output.
    ///
    /// **Optional** (performance). The default returns `None`.
    ///
    /// Skip any ack that would have to wait for a lock. Wake the queue as an ack would. You may omit
    /// that if you claim as many jobs as you ack, their leases end no earlier, and the acks have no other effects.
    ///
    /// Return `None` if nothing was committed, and the store
    /// acks and claims separately. An error means that both may have committed.
    fn ack_and_claim(
        &self,
        acks: &[Settlement<'_>],
        claim: BoundedClaim<'_>,
    ) -> impl Future<Output = Result<Option<HandedOver>>> + Send {
        let _ = (acks, claim);
        async { Ok(None) }
    }

    /// Renews leases, skipping any that would have to wait for another transaction's lock. Returns
    /// `None` for each skipped claim.
    ///
    /// **Optional** (concurrent writers). The default calls [`Queues::extend_claims`], which is
    /// fine for a single-writer engine.
    fn try_extend_claims(
        &self,
        claims: &[ClaimId<'_>],
        extend: i64,
    ) -> impl Future<Output = Result<Results<Option<bool>>>> + Send {
        let applied = self.extend_claims(claims, extend);
        async { Ok(applied.await?.into_iter().map(Some).collect()) }
    }

    /// Lowers a claimed job's `attempts` by one, and returns `false` if the claim is no longer valid.
    /// The job keeps its state, lease and `claims`.
    ///
    /// **Optional** (workflows). The default returns `false`, so after a crash, a job on its last
    /// attempt runs alone however long it takes. The worker limits refunds by [`Job::errors`].
    fn refund_attempt(&self, _claim: &ClaimId<'_>) -> impl Future<Output = Result<bool>> + Send {
        async { Ok(false) }
    }

    /// Renews leases to expire `extend` seconds from now. Returns `false` for each claim that is no
    /// longer valid, as [`Queues::settle_claims`] does.
    ///
    /// **Required.**
    fn extend_claims(
        &self,
        claims: &[ClaimId<'_>],
        extend: i64,
    ) -> impl Future<Output = Result<Results<bool>>> + Send;

    /// Returns the time until the queue's next pending job becomes ready or its next lease expires,
    /// including any further wait imposed by a concurrency or rate limit.
    ///
    /// **Required.**
    ///
    /// Return zero if a job can be claimed now, and `None` if the queue has no live jobs or is paused.
    ///
    /// If a job expires sooner, return that time instead, regardless of limits. The claim that
    /// follows marks the job as dead, which a notice or a follow-up may be waiting for. For a claimed
    /// job, also wait for the lease, unless the job's expiry could free a limit or a group.
    fn next_ready(&self, queue: &str) -> impl Future<Output = Result<Option<Duration>>> + Send;

    /// Returns how long a worker that has just claimed from `queue` can wait for a wake before it
    /// has to call [`Queues::next_ready`].
    ///
    /// **Optional** (performance). The default returns zero.
    ///
    /// If your claims can cheaply see that nothing becomes ready soon, this saves a query for each
    /// job that arrives alone. Answer from the most recently started claim that has returned. Later
    /// changes needn't be reflected, because they wake the worker.
    fn idle_time(&self, queue: &str) -> Duration {
        let _ = queue;
        Duration::ZERO
    }

    /// Takes over an idle worker's polling, so that many queues can share one statement. The future
    /// completes when `queue` may have work that no wake has announced, and the worker then claims.
    ///
    /// **Optional** (performance). The default returns `None`, and the worker polls by claiming.
    ///
    /// The worker has just called [`Queues::next_ready`]. If a job becomes ready earlier than that
    /// call said, the future must complete within [`Backend::reread_interval`]. While
    /// [`Backend::hears_all_wakes`] is true, it may take two minutes instead. Poll a twentieth of the
    /// re-read interval early, because the worker's claim may wait that long for other queues' claims.
    /// For a delayed job, it is enough to complete the future before the job is due.
    ///
    /// If you can't tell whether the queue has work, for example after an error, complete the future.
    /// The worker then claims, and polls that queue itself for a while.
    ///
    /// With `is_starting`, the worker hasn't claimed yet. Check at once, and complete if the queue
    /// may have a backlog, or work that is due before your next poll. Otherwise its first claim waits
    /// for those of all idle queues.
    ///
    /// The future can be dropped at any point.
    fn watch_queue(&self, queue: &str, is_starting: bool) -> Option<BoxFuture<'static, ()>> {
        let _ = (queue, is_starting);
        None
    }

    /// Returns which of `queues` have no live jobs, so that a draining worker needn't query each
    /// one. The list may be incomplete.
    ///
    /// **Optional** (performance). The default returns an empty list.
    fn empty_queues(&self, queues: &[&str]) -> impl Future<Output = Result<Vec<String>>> + Send {
        let _ = queues;
        async { Ok(Vec::new()) }
    }

    /// Deletes a live job, claimed or not. Returns `false` if there is none.
    ///
    /// **Required.**
    ///
    /// With workflows, spare these jobs and return `false`, as every other cancel must:
    ///
    /// - A job that [owes](super::Workflows), even if it starts to owe concurrently.
    /// - A [compensation](Job::compensates) that is a fan-in's member, has never been claimed, and is
    ///   delayed or still has members of its own to wait for.
    fn cancel_job(&self, queue: &str, id: i64) -> impl Future<Output = Result<bool>> + Send;

    /// Like [`Queues::cancel_job`], but can run in the caller's transaction.
    ///
    /// **Optional** (cancelling in a transaction; workflows). The default returns an error.
    fn cancel_job_in(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        id: i64,
    ) -> impl Future<Output = Result<bool>> + Send {
        let _ = (scope, queue, id);
        let lack = "the engine lacks `Queues::cancel_job_in`";
        async move { Err(Error::unsupported("cancelling a job failed", lack)) }
    }

    /// Returns the id of the live job that holds a unique key.
    ///
    /// **Optional** (cancelling by unique key; workflows). The default returns an error.
    fn find_unique(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        key: &str,
    ) -> impl Future<Output = Result<Option<i64>>> + Send {
        let _ = (scope, queue, key);
        let lack = "the engine lacks `Queues::find_unique`";
        async move { Err(Error::unsupported("reading a unique key failed", lack)) }
    }

    /// Looks up a job that is live, dead, or done and still within its retention period.
    ///
    /// **Required.**
    fn find_job(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        id: i64,
    ) -> impl Future<Output = Result<Option<Job>>> + Send;

    /// Returns up to `limit` live jobs of the queue with ids greater than `after`, ascending. It
    /// may read the jobs of other queues to find them.
    ///
    /// **Required.**
    fn read_jobs(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        after: i64,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<Job>>> + Send;

    /// Sweeps part of the queue in one commit. Moves expired live jobs to dead storage
    /// ([`EXPIRED`]), most overdue first, and deletes dead and done jobs that are past their
    /// retention period.
    ///
    /// **Required.**
    ///
    /// Process at most [`MAX_PER_STEP`](crate::engine::MAX_PER_STEP) jobs, and at least one if any
    /// qualify. The last step may use further commits for [erasure](super::Operate::has_erasure).
    ///
    /// Whatever its retention, never delete a job that [owes](super::Workflows), a
    /// [compensation](Job::compensates), or a grouped job in a queue with
    /// [`hold_on_dead`](crate::Policy::hold_on_dead()). Those don't count towards the limit.
    fn sweep_jobs(&self, queue: &str) -> impl Future<Output = Result<SweepStep>> + Send;

    /// Moves a bounded number of the queue's expired jobs to dead storage, except those with a
    /// valid lease. A paused queue is left alone.
    ///
    /// **Optional** (workflows). The default leaves the jobs for a later claim or sweep.
    ///
    /// Return when to call again: zero if jobs were moved, and otherwise the time until the next
    /// expiry, but at least a second. Return `None` if the queue is paused or no job has an expiry.
    ///
    /// A busy worker calls this up to every two seconds, so finding nothing must be cheap. Unlike
    /// [`Queues::sweep_jobs`], it purges nothing.
    fn clear_expired(&self, queue: &str) -> impl Future<Output = Result<Option<Duration>>> + Send {
        let _ = queue;
        async { Ok(None) }
    }

    /// Returns the claim count that a stamped claim stands for, or `None` if a failover has lost
    /// that claim or its step. The claim may have ended since.
    ///
    /// **Optional** (lost commits). Only called if [`Backend::checks_claim_stamps`] returns `true`.
    /// The default returns an error.
    fn find_claim_count(
        &self,
        scope: Scope<'_, Self::Conn>,
        claim: &ClaimId<'_>,
    ) -> impl Future<Output = Result<Option<i64>>> + Send {
        let _ = (scope, claim);
        let lack = "the engine lacks `Queues::find_claim_count`";
        async move { Err(Error::unsupported("checking a claim failed", lack)) }
    }

    /// Returns an SQL statement whose only parameter is a command. Applications run it in their own
    /// transactions, through any driver.
    ///
    /// **Optional** (commands, which need workflows). The default returns `None`.
    ///
    /// A command is a JSON object with `"version": 1` and exactly one of the keys below. Payloads,
    /// headers and values are strings that contain JSON. For any other version or a malformed
    /// command, raise an error and store nothing.
    ///
    /// - `jobs` or `events`: an array of objects with the named arguments of the SQL producers
    ///   `enqueue` or `append`. Pass them on in order, unless [`Queues::enqueue_keyed`] sorts
    ///   unique keys to avoid deadlocks. In that case, sort them the same way.
    /// - `step`: an object with `queue`, `job`, `claims`, `worker`, `number`, `name` and `value`.
    ///
    /// For a step, lock the job until the commit. It must be processing with this claim count and
    /// worker, but its lease may have expired, and no completed step may have this number. Otherwise
    /// make the whole transaction fail, even if the caller ignores the error. Then store a plain step
    /// as [`Workflows::save_step`](super::Workflows::save_step) does with `changes_job`, and renew the lease if less than half of it
    /// remains. The store has already called [`Workflows::begin_run`](super::Workflows::begin_run). It calls that again before
    /// reading the step, so it must wait for the job's lock or fail with [`Error::locked`].
    fn apply_statement(&self) -> Option<String> {
        None
    }
}
