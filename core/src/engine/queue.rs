//! The engine trait for jobs.

mod values;

use std::future::Future;
use std::time::Duration;

use alkstore_macros::facade;
use futures::future::BoxFuture;

use crate::engine::backend::{Backend, Results, Scope};
use crate::engine::fan_in::{EndedMember, FanIn, NewFanIn, lacks_fan_ins};
use crate::engine::job::Job;
use crate::engine::operate::repair::RequeuedJob;
use crate::engine::policy::Policy;
use crate::engine::policy::{Progress, lacks_policies};
use crate::engine::unique::{Enqueued, KeyedEnqueue};
use crate::engine::workflow::{
    CancelOutcome, CancelTarget, NewSignal, NewStep, Rollback, RunAddress, RunEnd, RunFilter,
    RunIds, RunPage, SavedStep, Signal, Step, lacks_run_control, lacks_runs, lacks_sagas,
};
use crate::error::{Error, Result};
pub use values::*;

/// Operations on jobs.
///
/// The required methods provide basic queues and unique jobs. Policies, fan-ins and workflows are
/// optional, and each is enabled by a `has_*` method.
/// The manual's page *Writing an engine* lists each feature's methods.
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
    /// Never return an expired job. Respect the queue's [`Policy`], and serve groups round-robin.
    /// Each request also does some maintenance on its queue, most overdue jobs first:
    ///
    /// - Before claiming, recover up to [`MAX_LAPSED_PER_CLAIM`] jobs whose leases have expired.
    ///   Such a job dies if it has itself expired ([`EXPIRED`]) or has no attempts left
    ///   ([`MAX_ATTEMPTS_EXCEEDED`]). Otherwise it becomes pending again.
    /// - Move expired jobs to dead storage. If the request got fewer jobs than it asked for, move
    ///   up to [`MAX_EXPIRED_PER_CLAIM`]. Otherwise move all of them, but only if there are at most
    ///   [`MAX_EXPIRED_PER_FULL_CLAIM`].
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
    /// **Optional** (recovery next to a long job). The default returns `false`, so after a crash, a job
    /// on its last attempt runs alone however long it takes. Needs [`Job::errors`], by which the worker
    /// limits refunds.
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
    /// may have a backlog, so that its first claim doesn't wait for those of the idle queues.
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
    fn cancel_job(&self, queue: &str, id: i64) -> impl Future<Output = Result<bool>> + Send;

    /// Like [`Queues::cancel_job`], but can run in the caller's transaction.
    ///
    /// **Optional** (cancelling in a transaction). The default returns an error.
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
    /// **Optional** (cancelling and signalling by unique key). The default returns an error.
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
    fn sweep_jobs(&self, queue: &str) -> impl Future<Output = Result<SweepStep>> + Send;

    /// Moves a live job to dead storage ([`EXPIRED`]) if it has expired and isn't locked by a
    /// transaction.
    ///
    /// **Optional** (prompt expiry). The default leaves the job for the next claim or sweep.
    fn expire_job(&self, queue: &str, id: i64) -> impl Future<Output = Result<()>> + Send {
        let _ = (queue, id);
        async { Ok(()) }
    }

    /// Moves a bounded number of the queue's expired jobs to dead storage, except those with a
    /// valid lease. A paused queue is left alone.
    ///
    /// **Optional** (prompt expiry). The default leaves the jobs for a later claim or sweep.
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

    /// Returns `true` if the engine supports policies, groups, keeping done jobs, and progress.
    ///
    /// **Optional** (policies). The default returns `false`.
    ///
    /// Such an engine must implement the methods labelled "policies", here and in
    /// [`Operate`](super::Operate), and follow the [`Policy`] when claiming, settling and sweeping.
    /// It must also wake the queue when a job with a group or policy finishes.
    fn has_policies(&self) -> bool {
        false
    }

    /// Returns `true` if the engine stores [`Policy::group_rate()`] and enforces it when claiming.
    ///
    /// **Optional** (per-group rate limits). The default returns `false`.
    fn has_group_rates(&self) -> bool {
        false
    }

    /// Stores an already validated policy, or deletes the stored one if `policy` is empty. Wakes
    /// the queue.
    ///
    /// **Optional** (policies). The default returns an error.
    fn set_policy(&self, queue: &str, policy: Policy) -> impl Future<Output = Result<()>> + Send {
        let _ = (queue, policy);
        async { Err(lacks_policies("setting a policy failed")) }
    }

    /// Returns the queue's policy.
    ///
    /// **Optional** (policies). The default returns an empty policy.
    fn read_policy(&self, queue: &str) -> impl Future<Output = Result<Policy>> + Send {
        let _ = queue;
        async { Ok(Policy::default()) }
    }

    /// Makes the queue's rate limits allow their next claims `by_us` microseconds earlier, or later
    /// if `by_us` is negative.
    ///
    /// **Optional** (test clocks). The default does nothing.
    ///
    /// A running test [`Clock`](crate::testing::Clock) advances in whole seconds, so a draining
    /// worker uses this to skip fractions of a second.
    fn shift_rate(&self, queue: &str, by_us: i64) -> impl Future<Output = Result<()>> + Send {
        let _ = (queue, by_us);
        async { Ok(()) }
    }

    /// Stores progress for each claim that is still valid. Returns `true` for each report that was
    /// *skipped* because the job's row is locked.
    ///
    /// **Optional** (policies). The default returns an error.
    fn save_progress(
        &self,
        reports: &[Progress<'_>],
    ) -> impl Future<Output = Result<Results<bool>>> + Send {
        let _ = reports;
        async { Err(lacks_policies("saving progress failed")) }
    }

    /// Returns the `ids` whose jobs have expired or aren't live in this queue.
    ///
    /// **Optional** (policies). The default returns an error.
    fn ended_jobs(
        &self,
        queue: &str,
        ids: &[i64],
    ) -> impl Future<Output = Result<Vec<i64>>> + Send {
        let _ = (queue, ids);
        async { Err(lacks_policies("waiting for jobs failed")) }
    }

    /// Returns `true` if the engine supports fan-ins, in which a *follow-up* job waits for a set of
    /// *member* jobs to finish.
    ///
    /// **Optional** (fan-ins). The default returns `false`.
    ///
    /// When a job with [`Job::member_of`] finishes, store an [`EndedMember`] in the same commit,
    /// including the output if the job was acked. The last member's commit must wake the
    /// follow-up's queue. The follow-up stops [waiting](super::JobState::Waiting) either in that
    /// commit or at the next claim.
    ///
    /// A fan-in is readable while its follow-up is live or dead. After that, delete its rows once
    /// no member is live.
    fn has_fan_ins(&self) -> bool {
        false
    }

    /// Atomically enqueues a follow-up and its members, and wakes their queues. Returns the
    /// follow-up's id, then the members' ids.
    ///
    /// **Optional** (fan-ins). The default returns an error.
    fn enqueue_fan_in(
        &self,
        scope: Scope<'_, Self::Conn>,
        fan_in: &NewFanIn<'_>,
    ) -> impl Future<Output = Result<Vec<i64>>> + Send {
        let _ = (scope, fan_in);
        async { Err(lacks_fan_ins()) }
    }

    /// Looks up a fan-in by [`FanIn::id`] or [`FanIn::job`]. It exists while it has a live member,
    /// a live or dead follow-up, or a workflow.
    ///
    /// **Optional** (fan-ins). The default returns `None`.
    fn find_fan_in(
        &self,
        scope: Scope<'_, Self::Conn>,
        id: i64,
    ) -> impl Future<Output = Result<Option<FanIn>>> + Send {
        let _ = (scope, id);
        async { Ok(None) }
    }

    /// Returns up to `limit` fan-ins with ids greater than `after`, ascending.
    ///
    /// **Optional** (fan-ins). The default returns an empty list.
    fn list_fan_ins(
        &self,
        after: i64,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<FanIn>>> + Send {
        let _ = (after, limit);
        async { Ok(Vec::new()) }
    }

    /// Returns up to `limit` of a fan-in's finished members with ids greater than `after`, in
    /// ascending order. `id` has the same meaning as in [`Queues::find_fan_in`].
    ///
    /// **Optional** (fan-ins). The default returns an empty list.
    ///
    /// Stop after the member that brings the total [size](EndedMember::page_bytes) to
    /// [`EXPORT_PAGE_BYTES`](super::EXPORT_PAGE_BYTES) or more.
    fn list_ended_members(
        &self,
        scope: Scope<'_, Self::Conn>,
        id: i64,
        after: i64,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<EndedMember>>> + Send {
        let _ = (scope, id, after, limit);
        async { Ok(Vec::new()) }
    }

    /// Cancels the live members of a fan-in, and returns their ids.
    ///
    /// **Optional** (fan-ins). The default returns an error.
    fn cancel_members(
        &self,
        scope: Scope<'_, Self::Conn>,
        fan_in: &FanIn,
    ) -> impl Future<Output = Result<Vec<i64>>> + Send {
        let _ = (scope, fan_in);
        async { Err(lacks_fan_ins()) }
    }

    /// Returns `true` if the engine supports workflows, which the API calls *runs*. Workflows also
    /// require fan-ins.
    ///
    /// **Optional** (workflows). The default returns `false`.
    ///
    /// Set [`Job::run_id`] when a job saves its first step, or no later than the claim after its
    /// first signal, and keep it when the job is dead or done. Once a workflow has *begun* (see
    /// [`Queues::begin_run`]), unique key conflicts treat its job as processing.
    ///
    /// Delete a workflow's steps, signals and joined fan-ins when its job is no longer live, dead
    /// or kept as done.
    fn has_runs(&self) -> bool {
        false
    }

    /// Marks the claimed job's workflow as begun, and commits. Returns `false` if the claim is no
    /// longer valid.
    ///
    /// **Optional** (workflows). The default returns an error.
    fn begin_run(&self, claim: &ClaimId<'_>) -> impl Future<Output = Result<bool>> + Send {
        let _ = claim;
        async { Err(lacks_runs()) }
    }

    /// Stores a workflow step if the claim is valid, and keeps the claim valid until the commit.
    ///
    /// **Optional** (workflows). The default returns an error.
    ///
    /// Mark the workflow as begun. If the step completes, reset the job's attempts to 1 and clear
    /// its last error.
    ///
    /// If another transaction has locked the job, fail with [`Error::locked`] instead of waiting.
    /// The store rolls back the transaction after any error.
    ///
    /// If the engine's heartbeats skip locked jobs, make sure that at least half of the lease
    /// remains, both here and in [`Queues::begin_run`].
    fn save_step(
        &self,
        scope: Scope<'_, Self::Conn>,
        step: &NewStep<'_>,
    ) -> impl Future<Output = Result<SavedStep>> + Send {
        let _ = (scope, step);
        async { Err(lacks_runs()) }
    }

    /// Suspends a workflow at the unfinished wait with this step `number`. Returns `false` if the
    /// claim is no longer valid.
    ///
    /// **Optional** (workflows). The default returns an error.
    ///
    /// Release the job with a delay until the wait's deadline, set [`Step::suspended_by`], and wake
    /// the queue. While the job is [suspended](Step::suspends), it becomes ready as soon as a
    /// signal with the wait's name arrives or the join's last member finishes. If that has already
    /// happened, it is ready immediately.
    fn suspend_run(
        &self,
        claim: &ClaimId<'_>,
        number: i64,
    ) -> impl Future<Output = Result<bool>> + Send {
        let _ = (claim, number);
        async { Err(lacks_runs()) }
    }

    /// Stores a signal without locking the target job, and wakes the queue. Returns `false` if the
    /// job isn't live or has expired, except as [`NewSignal::reaches_dead`] allows.
    ///
    /// **Optional** (workflows). The default returns an error.
    fn send_signal(
        &self,
        scope: Scope<'_, Self::Conn>,
        signal: &NewSignal<'_>,
    ) -> impl Future<Output = Result<bool>> + Send {
        let _ = (scope, signal);
        async { Err(lacks_runs()) }
    }

    /// Moves a workflow to the new job `job`, after this transaction has removed the dead job with
    /// [`Operate::take_dead`](super::Operate::take_dead). The workflow counts as begun, and isn't
    /// suspended.
    ///
    /// **Optional** (workflows). The default returns an error.
    fn requeue_run(
        &self,
        scope: Scope<'_, Self::Conn>,
        run_id: i64,
        job: i64,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (scope, run_id, job);
        async { Err(lacks_runs()) }
    }

    /// Returns a page of steps from one snapshot.
    ///
    /// **Optional** (workflows). The default returns an empty list.
    fn list_steps(&self, page: RunPage) -> impl Future<Output = Result<Vec<Step>>> + Send {
        let _ = page;
        async { Ok(Vec::new()) }
    }

    /// Returns a page of signals.
    ///
    /// **Optional** (workflows). The default returns an empty list.
    fn list_signals(&self, page: RunPage) -> impl Future<Output = Result<Vec<Signal>>> + Send {
        let _ = page;
        async { Ok(Vec::new()) }
    }

    /// Returns `true` if the engine supports retried steps, workflow handles, graceful cancellation,
    /// continuations, [`Policy::resume_priority()`] and [`Policy::free_group_on_wait()`].
    ///
    /// **Optional** (workflow control). The default returns `false`.
    ///
    /// Such an engine implements the methods below and the additional rules on [`NewStep`].
    fn has_run_control(&self) -> bool {
        false
    }

    /// Finds a workflow's job in one snapshot. The job needn't have any steps.
    ///
    /// **Optional** (workflow control). The default returns an error.
    ///
    /// An id finds a job in any state. A key finds the live job that has it, even if that has
    /// expired, or else the dead job with this key and the highest id.
    fn locate_run(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        address: RunAddress<'_>,
    ) -> impl Future<Output = Result<Option<RunIds>>> + Send {
        let _ = (scope, queue, address);
        async { Err(lacks_run_control()) }
    }

    /// Records the original ids and error histories of requeued jobs.
    ///
    /// **Optional** (workflow control). The default does nothing.
    ///
    /// For a [plain](RequeuedJob::is_plain) job, set [`Job::run_id`] as [`Queues::requeue_run`]
    /// does, but don't mark the workflow as begun. Exports then set `Job::is_plain_requeue`. The other jobs
    /// have already been through `requeue_run`.
    fn record_requeues(
        &self,
        scope: Scope<'_, Self::Conn>,
        jobs: &[RequeuedJob<'_>],
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (scope, jobs);
        async { Ok(()) }
    }

    /// Requests the cancellation of jobs without waiting for their locks, and wakes the queue. The
    /// result is ignored for [`CancelTarget::Members`].
    ///
    /// **Optional** (workflow control). The default returns an error.
    ///
    /// End a live job at once, as for [`RunEnd::Cancelled`], if it isn't claimed or locked and
    /// hasn't begun a workflow. For any other live or dead job, store the request as a [`Signal`]
    /// with a negative number, the name `cancel` and the value `null`. No wait consumes it.
    ///
    /// A cancellation is *pending* while a workflow has such a request and no
    /// [cancelled step](super::StepKind::Cancelled). It resumes a job that is suspended at a sleep,
    /// signal wait or join, just as an awaited signal would. It doesn't resume a
    /// [`Retry`](super::StepKind::Retry).
    fn request_cancel(
        &self,
        scope: Scope<'_, Self::Conn>,
        target: CancelTarget<'_>,
    ) -> impl Future<Output = Result<CancelOutcome>> + Send {
        let _ = (scope, target);
        async { Err(lacks_run_control()) }
    }

    /// Ends a workflow's claim, commits, and wakes the queue. Returns `false` and changes nothing
    /// if the claim is no longer valid. With [sagas](Self::has_sagas), also refuse to cancel a job
    /// that has signals but no steps, because its clean-up hasn't seen them.
    ///
    /// **Optional** (workflow control). The default returns an error.
    fn end_run(
        &self,
        claim: &ClaimId<'_>,
        end: RunEnd<'_>,
    ) -> impl Future<Output = Result<bool>> + Send {
        let _ = (claim, end);
        async { Err(lacks_run_control()) }
    }

    /// Counts each workflow's unconsumed signals, excluding cancellation requests.
    ///
    /// **Optional** (workflow control). The default returns zeros.
    ///
    /// A worker calls this before it acks workflows, so it must be cheap, and should use the same
    /// connections as an ack.
    fn count_signals(&self, run_ids: &[i64]) -> impl Future<Output = Result<Vec<u64>>> + Send {
        async { Ok(vec![0; run_ids.len()]) }
    }

    /// Returns `true` if the engine supports compensations, and the stricter rules for cancelling that
    /// come with them.
    ///
    /// **Optional** (sagas). The default returns `false`.
    ///
    /// A job *owes* if its [state](Job::saga_state) is `Owing` or `InDoubt`. Besides the methods below
    /// and the rules on [`NewStep`], such an engine does the following:
    ///
    /// - Cancels and sweeps never delete a job that owes, even one that starts to owe concurrently.
    /// - [`Operate::forget_steps`](super::Operate::forget_steps) keeps compensations.
    /// - No cancellation is pending while the workflow has a [pivot](super::StepKind::Pivot). A pending
    ///   one does resume a `Retry` whose value starts with `{"is_cancellable":true`.
    /// - [`Queues::request_cancel`] doesn't end a job at once if it has signals.
    /// - Replacing a unique job deletes its cancellation requests. A job that has both a request and
    ///   signals can't be replaced, as if it had begun a workflow.
    /// - No cancel or request deletes a [compensation](Job::compensates) that is a fan-in's member, has never
    ///   been claimed, and is waiting or delayed.
    /// - A key doesn't [locate](Queues::locate_run) a job if a kept done job has that key and a higher id.
    /// - Claims set `Job::is_unstarted` if the job has a [`run_id`](Job::run_id), but has never begun a workflow.
    /// - A job can be both a fan-in's member and another's follow-up.
    fn has_sagas(&self) -> bool {
        false
    }

    /// Returns `true` if the engine follows these rules, which matter when jobs are retried for days.
    ///
    /// **Optional** (long retries). The default returns `false`.
    ///
    /// - Under [`free_group_on_retry`](crate::Policy::free_group_on_retry()), a grouped job becomes a delayed, waiting
    ///   job if it is retried or released with a delay, or suspended at a [`Retry`](super::StepKind::Retry).
    ///   A by-key consumer's policy never has that option.
    /// - [`Queues::request_cancel`] makes an unclaimed job due if it is [`Owing`](crate::SagaState::Owing) and
    ///   the request is pending, even if it repeats an earlier request.
    /// - [`RunFilter::OwingPastRetention`] leaves out the jobs whose error history contains
    ///   [`JobError::REFUSED_SUCCESS`](super::JobError::REFUSED_SUCCESS) or
    ///   [`JobError::REFUSED_CHANGE`](super::JobError::REFUSED_CHANGE).
    /// - [`Operate::run_job_now`](super::Operate::run_job_now) also ends the delays of all the workflow's
    ///   [`Retry`](super::StepKind::Retry) steps.
    /// - [`Operate::active_workers`](super::Operate::active_workers) is implemented.
    /// - [`Operate::forget_steps`](super::Operate::forget_steps) also works for a live job that is neither claimed
    ///   nor suspended, after [`Queues::lock_run`].
    fn has_long_retries(&self) -> bool {
        false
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

    /// Returns a workflow's joins, compensations, pivot and cancelled wait, in order and from one
    /// snapshot.
    ///
    /// **Optional** (sagas). The default returns an error.
    fn outline_run(
        &self,
        scope: Scope<'_, Self::Conn>,
        run_id: i64,
    ) -> impl Future<Output = Result<Vec<Step>>> + Send {
        let _ = (scope, run_id);
        async { Err(lacks_sagas()) }
    }

    /// Returns the ids of the jobs that match `filter`.
    ///
    /// **Optional** (sagas). The default returns an empty list.
    fn find_runs(
        &self,
        scope: Scope<'_, Self::Conn>,
        filter: RunFilter<'_>,
    ) -> impl Future<Output = Result<Vec<i64>>> + Send {
        let _ = (scope, filter);
        async { Ok(Vec::new()) }
    }

    /// Locks a live or dead job until the commit, if there is one. `id` is its own or its workflow's.
    ///
    /// **Optional** (sagas). The default does nothing, which is fine for a single-writer engine.
    fn lock_run(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        id: i64,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (scope, queue, id);
        async { Ok(()) }
    }

    /// Replaces a job's headers, and makes its compensations wait for each other. Only called in a
    /// transaction.
    ///
    /// **Optional** (sagas). The default returns an error.
    ///
    /// Make each compensation but the first the waiting follow-up of a new fan-in, whose only member is
    /// the compensation before it. Do the same for the first if any child is live, with those children as
    /// the members. Take them out of their joins, and lower those fan-ins' counts.
    ///
    /// A member that was deleted or expired while it was claimed may run until its lease ends. No
    /// compensation may be ready before that, whether the member ended before this call or ends later.
    fn roll_back_run(
        &self,
        scope: Scope<'_, Self::Conn>,
        rollback: &Rollback<'_>,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (scope, rollback);
        async { Err(lacks_sagas()) }
    }

    /// Deletes a unique key's pending rerun, if there is one.
    ///
    /// **Optional** (sagas). The default does nothing.
    fn drop_rerun(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        key: &str,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (scope, queue, key);
        async { Ok(()) }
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
    /// as [`Queues::save_step`] does with `changes_job`, and renew the lease if less than half of it
    /// remains. The store has already called [`Queues::begin_run`]. It calls that again before
    /// reading the step, so it must wait for the job's lock or fail with [`Error::locked`].
    fn apply_statement(&self) -> Option<String> {
        None
    }
}
