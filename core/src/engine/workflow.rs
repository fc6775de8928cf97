//! The engine trait for workflows, which its methods call *runs*.

mod control;
mod repair;
mod saga;
mod values;

use std::future::Future;

use alkstore_macros::facade;

#[cfg(doc)]
use super::Queues;
use super::{Backend, ClaimId, Job, Scope};
use crate::error::{Error, Result};
pub use control::*;
pub use repair::*;
pub use saga::*;
pub use values::*;

/// Durable workflows, with their cancellation, sagas and repairs.
///
/// This feature is optional. An engine without it has an empty `impl`. To support it, implement
/// every method, as well as [`Policies`](super::Policies), [`FanIns`](super::FanIns) and the
/// optional methods of [`Queues`] that are labelled "workflows". Several methods of `Queues` also
/// have a rule for engines with workflows.
///
/// A workflow is a job with steps and signals:
///
/// - Set [`Job::run_id`] when a job saves its first step, or no later than the claim after its
///   first signal, and keep it when the job is dead or done.
/// - Delete a workflow's steps, signals and joined fan-ins when its job is no longer live, dead
///   or kept as done.
/// - A workflow can have several unfinished [retries](StepKind::Retry) at once.
/// - Step 0 is a retry in which the store names the steps that have begun, but aren't stored. The job never
///   suspends there.
/// - A job can be both a fan-in's member and another's follow-up.
///
/// A job *owes* if its [state](Job::saga_state) is `Owing` or `InDoubt`. The engine never deletes
/// such a job by itself. The store rolls it back first.
///
/// # Error histories
///
/// Append a [`JobError`] to [`Job::errors`] in the commit that records a failure, dropping the
/// second entry if the history is full. The failures are:
///
/// - A claim that is settled as `Retry` or `Dead`.
/// - An expired lease that a claim recovers, even if it was the job's last attempt. The message
///   is [`JobError::LEASE_EXPIRED`].
/// - A step with [`NewStep::error`].
///
/// A job's own expiry adds no entry, even if its lease has expired too. The history stays with
/// a dead, done, cancelled or requeued job. Only replacing the job or continuing its workflow
/// clears it.
#[facade]
pub trait Workflows: Backend {
    /// Returns `true` if the engine implements this trait.
    ///
    /// The default returns `false`.
    fn has_runs(&self) -> bool {
        false
    }

    /// Returns the number that makes this database's [step keys](crate::worker::Attempt::step_key)
    /// differ from those of all others, or `None` if it has none.
    ///
    /// The default returns an error, so a worker runs no jobs until you implement this.
    ///
    /// Draw a random salt when you install a whole new schema, and at no other time. If a migration
    /// or a repair drew one, running workflows would get new keys and repeat their effects.
    ///
    /// [`Transfer::clear`](super::Transfer::clear) deletes the salt, and importing a
    /// [`Record::StepKeySalt`](super::Record::StepKeySalt) stores it. Make sure that versions of your
    /// engine which ignore the salt can't open a database that has one.
    fn step_key_salt(&self) -> impl Future<Output = Result<Option<i64>>> + Send {
        let reason = "the engine lacks `Workflows::step_key_salt`";
        async move { Err(Error::database("reading the step key salt failed", reason)) }
    }

    /// Marks the claimed job's workflow as begun, and commits. Returns `false` if the claim is no
    /// longer valid.
    ///
    /// The default returns an error.
    ///
    /// From then on, unique key conflicts treat the job as processing.
    fn begin_run(&self, claim: &ClaimId<'_>) -> impl Future<Output = Result<bool>> + Send {
        let _ = claim;
        async { Err(lacks_runs()) }
    }

    /// Stores a workflow step if the claim is valid, and keeps the claim valid until the commit.
    ///
    /// The default returns an error.
    ///
    /// Mark the workflow as begun. If the step completes, reset the job's attempts to 1 and clear
    /// its last error. [`NewStep`] has the rules for each kind of step.
    ///
    /// If another transaction has locked the job, fail with [`Error::locked`] instead of waiting.
    /// The store rolls back the transaction after any error.
    ///
    /// If the engine's heartbeats skip locked jobs, make sure that at least half of the lease
    /// remains, both here and in [`Workflows::begin_run`].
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
    /// The default returns an error.
    ///
    /// Release the job with a delay until the wait's deadline, set [`Step::suspended_by`], and wake
    /// the queue. While the job is [suspended](Step::suspends), it becomes ready as soon as a
    /// signal with the wait's name arrives or the join's last member finishes. If that has already
    /// happened, it is ready immediately.
    ///
    /// Apply the queue's [`resume_priority`](crate::Policy::resume_priority()). A grouped job becomes
    /// a delayed, waiting job under [`free_group_on_retry`](crate::Policy::free_group_on_retry()) if
    /// the step is a [`Retry`](StepKind::Retry), and under
    /// [`free_group_on_wait`](crate::Policy::free_group_on_wait()) otherwise.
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
    /// The default returns an error.
    fn send_signal(
        &self,
        scope: Scope<'_, Self::Conn>,
        signal: &NewSignal<'_>,
    ) -> impl Future<Output = Result<bool>> + Send {
        let _ = (scope, signal);
        async { Err(lacks_runs()) }
    }

    /// Counts each workflow's unconsumed signals, excluding cancellation requests.
    ///
    /// The default returns zeros.
    ///
    /// A worker calls this before it acks workflows, so it must be cheap, and should use the same
    /// connections as an ack.
    fn count_signals(
        &self,
        scope: Scope<'_, Self::Conn>,
        run_ids: &[i64],
    ) -> impl Future<Output = Result<Vec<u64>>> + Send {
        let _ = scope;
        async { Ok(vec![0; run_ids.len()]) }
    }

    /// Returns a page of steps from one snapshot.
    ///
    /// The default returns an empty list.
    fn list_steps(&self, page: RunPage) -> impl Future<Output = Result<Vec<Step>>> + Send {
        let _ = page;
        async { Ok(Vec::new()) }
    }

    /// Returns a page of signals.
    ///
    /// The default returns an empty list.
    fn list_signals(&self, page: RunPage) -> impl Future<Output = Result<Vec<Signal>>> + Send {
        let _ = page;
        async { Ok(Vec::new()) }
    }

    /// Finds a workflow's job in one snapshot. The job needn't have any steps.
    ///
    /// The default returns an error.
    ///
    /// An id finds a job in any state. A key finds the live job that has it, even if that has
    /// expired, or else the dead job with this key and the highest id. That dead job
    /// isn't found if a kept done job has the same key and a higher id.
    fn locate_run(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        address: RunAddress<'_>,
    ) -> impl Future<Output = Result<Option<RunIds>>> + Send {
        let _ = (scope, queue, address);
        async { Err(lacks_runs()) }
    }

    /// Returns the queue in which [`Workflows::locate_run`](super::Workflows::locate_run) would find `id`.
    ///
    /// The default returns an error.
    fn find_queue_of(&self, id: i64) -> impl Future<Output = Result<Option<String>>> + Send {
        let _ = id;
        async { Err(lacks_runs()) }
    }

    /// Moves a workflow to the new job `job`, after this transaction has removed the dead job with
    /// [`Operate::take_dead`](super::Operate::take_dead). The workflow counts as begun, and isn't
    /// suspended.
    ///
    /// The default returns an error.
    fn requeue_run(
        &self,
        scope: Scope<'_, Self::Conn>,
        run_id: i64,
        job: i64,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (scope, run_id, job);
        async { Err(lacks_runs()) }
    }

    /// Records the original ids and error histories of requeued jobs.
    ///
    /// The default does nothing.
    ///
    /// For a [plain](RequeuedJob::is_plain) job, set [`Job::run_id`] as [`Workflows::requeue_run`]
    /// does, but don't mark the workflow as begun. Exports then set `Job::is_plain_requeue`.
    /// The other jobs have already been through `requeue_run`.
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
    /// The default returns an error.
    ///
    /// End a live job at once, as for [`RunEnd::Cancelled`], if it isn't claimed or locked, has no
    /// signals and hasn't begun a workflow, unless it is a compensation that
    /// [`Queues::cancel_job`] spares. For any other live or dead job, store the request as a [`Signal`]
    /// with a negative number, the name `cancel` and the value `null`. No wait consumes it.
    ///
    /// A cancellation is *pending* while a workflow has such a request, and neither a
    /// [cancelled step](StepKind::Cancelled) nor a [pivot](StepKind::Pivot). It resumes a job that is
    /// suspended at a sleep, signal wait or join, just as an awaited signal would. It resumes a
    /// [`Retry`](StepKind::Retry) only if its value starts with `{"is_cancellable":true`.
    ///
    /// Make an unclaimed job due if it is [`Owing`](crate::SagaState::Owing) and the request is pending,
    /// even if it repeats an earlier request.
    fn request_cancel(
        &self,
        scope: Scope<'_, Self::Conn>,
        target: CancelTarget<'_>,
    ) -> impl Future<Output = Result<CancelOutcome>> + Send {
        let _ = (scope, target);
        async { Err(lacks_runs()) }
    }

    /// Ends a workflow's claim, commits, and wakes the queue. Returns `false` and changes nothing
    /// if the claim is no longer valid. Also refuse to cancel a job that has
    /// signals but no steps, because its clean-up hasn't seen them.
    ///
    /// The default returns an error.
    fn end_run(
        &self,
        claim: &ClaimId<'_>,
        end: RunEnd<'_>,
    ) -> impl Future<Output = Result<bool>> + Send {
        let _ = (claim, end);
        async { Err(lacks_runs()) }
    }

    /// Returns a workflow's joins, compensations, pivot and cancelled wait, in order and from one
    /// snapshot.
    ///
    /// The default returns an error.
    fn outline_run(
        &self,
        scope: Scope<'_, Self::Conn>,
        run_id: i64,
    ) -> impl Future<Output = Result<Vec<Step>>> + Send {
        let _ = (scope, run_id);
        async { Err(lacks_runs()) }
    }

    /// Returns the ids of the jobs that match `filter`.
    ///
    /// The default returns an empty list.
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
    /// The default does nothing, which is fine for a single-writer engine.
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
    /// The default returns an error.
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
        async { Err(lacks_runs()) }
    }

    /// Deletes a unique key's pending rerun, if there is one.
    ///
    /// The default does nothing.
    fn drop_rerun(
        &self,
        scope: Scope<'_, Self::Conn>,
        queue: &str,
        key: &str,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (scope, queue, key);
        async { Ok(()) }
    }

    /// Makes an unclaimed job due now, as if its delay had just ended, and wakes the queue. `id` is
    /// the job's id or its workflow's.
    ///
    /// The default returns an error.
    ///
    /// If the job is suspended at a sleep or a [retry](StepKind::Retry), move that step's
    /// deadline to now in the same commit. Do the same for all the workflow's other retries. For
    /// the cases that change nothing, see [`RunNowOutcome`]. Don't wait for a claimed job's lock.
    ///
    /// A job that joins its group now must still count as delayed in an export. If its `created_at`
    /// isn't before the new `run_at`, set it to one second before.
    fn run_job_now(
        &self,
        queue: &str,
        id: i64,
    ) -> impl Future<Output = Result<RunNowOutcome>> + Send {
        let _ = (queue, id);
        async { Err(lacks_runs()) }
    }

    /// Does [`Workflows::run_job_now`] for these jobs in one commit, and returns the ids of those whose
    /// delay was ended.
    ///
    /// The default returns an error.
    ///
    /// The caller chose the jobs from a listing. Skip a job that is locked, or whose claim count has
    /// changed since: it may now be at a sleep that nobody meant to end.
    fn run_unchanged_now(
        &self,
        queue: &str,
        jobs: &[Job],
    ) -> impl Future<Output = Result<Vec<i64>>> + Send {
        let _ = (queue, jobs);
        async { Err(lacks_runs()) }
    }

    /// Cancels jobs in one commit, as [`Queues::cancel_job`](super::Queues::cancel_job) does, and
    /// returns the ids that were deleted.
    ///
    /// The default returns an error.
    ///
    /// The caller chose the jobs from a listing. Skip a job if its claim count has changed since, if
    /// it has a unique key and its payload or group has changed, or if cancelling it would wait for
    /// another transaction's row lock.
    fn cancel_unchanged(
        &self,
        queue: &str,
        jobs: &[Job],
    ) -> impl Future<Output = Result<Vec<i64>>> + Send {
        let _ = (queue, jobs);
        async { Err(lacks_runs()) }
    }

    /// Deletes step 0 and a workflow's last steps, except its compensations, and gives up their fan-ins.
    ///
    /// The store calls this in a transaction: after [`Workflows::requeue_run`] for a dead job, or
    /// after [`Workflows::lock_run`] for a live job that is neither claimed nor suspended.
    ///
    /// The default returns an error.
    ///
    /// Returned signals keep the order of their waits, and go ahead of all unconsumed signals. Their
    /// `sent_at` is the time at which they were consumed.
    fn forget_steps(
        &self,
        scope: Scope<'_, Self::Conn>,
        steps: ForgetSteps<'_>,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (scope, steps);
        async { Err(lacks_runs()) }
    }

    /// Returns a page of [suspended](Step::suspends) jobs, each with its [`Step::suspended_at`].
    /// The cost must depend only on the page's size, whatever the filter.
    ///
    /// The default returns an error.
    fn list_suspended(
        &self,
        page: SuspendedPage<'_>,
    ) -> impl Future<Output = Result<Vec<(Job, i64)>>> + Send {
        let _ = page;
        async { Err(lacks_runs()) }
    }

    /// Returns the steps that these workflows are suspended at, in any order. Only return the values of
    /// [retries](StepKind::Retry).
    ///
    /// The default returns an empty list.
    fn find_waits(&self, run_ids: &[i64]) -> impl Future<Output = Result<Vec<Step>>> + Send {
        let _ = run_ids;
        async { Ok(Vec::new()) }
    }

    /// Finds up to `limit` workflows, in order of workflow id, that are suspended at a signal wait,
    /// have no signal with that name, and have another that is at least `min_age_s` seconds old.
    /// Returns each one's first such signal. Cancellation requests don't count.
    ///
    /// The default returns an empty list.
    fn list_unexpected_signals(
        &self,
        min_age_s: i64,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<UnexpectedSignal>>> + Send {
        let _ = (min_age_s, limit);
        async { Ok(Vec::new()) }
    }

    /// Returns the lowest `limit` ids among a fan-in's live members, ascending.
    ///
    /// The default returns an empty list.
    fn list_live_members(
        &self,
        fan_in: i64,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<i64>>> + Send {
        let _ = (fan_in, limit);
        async { Ok(Vec::new()) }
    }
}

pub(crate) const LACKS_RUNS: &str = "the engine lacks workflows, see `Workflows::has_runs`";

pub(crate) fn lacks_runs() -> Error {
    Error::unsupported("the operation failed", LACKS_RUNS)
}
