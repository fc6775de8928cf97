//! The operations of an engine on jobs.

mod values;

use std::future::Future;
use std::time::Duration;

use alkstore_macros::facade;

use crate::engine::adapter::{self, Completion, NewJob, UniqueJob};
use crate::engine::backend::{Backend, Results, Scope};
use crate::engine::fan_in::{EndedMember, FanIn, NewFanIn, lacks_fan_ins};
use crate::engine::job::Job;
use crate::engine::policy::Policy;
use crate::engine::policy::{Progress, lacks_policies};
use crate::engine::run::{NewSignal, NewStep, RunPage, SavedStep, Signal, Step, lacks_runs};
use crate::engine::unique::{Enqueued, KeyedEnqueue};
use crate::error::{Error, Result};
pub use values::*;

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

    /// Claims jobs as [`Queues::claim_jobs`] does, within the bounds of each [`BoundedClaim`].
    /// The default ignores those bounds.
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

    /// Returns `true` if the engine stores [`Policy::group_rate()`], and its claims follow it. The default returns `false`.
    fn has_group_rates(&self) -> bool {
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

    /// Makes the next claims of a queue's rates due `by_us` microseconds earlier, or later for a negative number. A running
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

    /// Returns `true` if the engine has fan-ins, and the methods below. The default returns `false`.
    ///
    /// The commit that ends a job with [`Job::member_of`] stores an [`EndedMember`], with the output of an ack. The last such
    /// commit wakes the queue of the follow-up, which is [waiting](super::JobState::Waiting) until then, or until the next claim.
    /// A fan-in can be read while its follow-up is live or dead. Its rows go when no member is live either.
    fn has_fan_ins(&self) -> bool {
        false
    }

    /// Enqueues a follow-up and its members, all or none, and returns their ids in this order. Wakes their queues. The
    /// default fails.
    fn enqueue_fan_in(
        &self,
        scope: Scope<'_, Self::Conn>,
        fan_in: &NewFanIn<'_>,
    ) -> impl Future<Output = Result<Vec<i64>>> + Send {
        let _ = (scope, fan_in);
        async { Err(lacks_fan_ins()) }
    }

    /// Returns the fan-in with this [`FanIn::id`] or [`FanIn::job`]. The default has none.
    fn find_fan_in(
        &self,
        scope: Scope<'_, Self::Conn>,
        id: i64,
    ) -> impl Future<Output = Result<Option<FanIn>>> + Send {
        let _ = (scope, id);
        async { Ok(None) }
    }

    /// Returns up to `limit` fan-ins with ids greater than `after`, ascending. The default has none.
    fn list_fan_ins(
        &self,
        after: i64,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<FanIn>>> + Send {
        let _ = (after, limit);
        async { Ok(Vec::new()) }
    }

    /// Returns the ended members of the fan-in that [`Queues::find_fan_in`] finds, with ids greater than `after`, ascending: up to
    /// `limit`, ending with the one at which their [sizes](EndedMember::page_bytes) reach [`EXPORT_PAGE_BYTES`](super::EXPORT_PAGE_BYTES). The
    /// default has none.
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

    /// Cancels the live members of a fan-in, and returns their ids. The default fails.
    fn cancel_members(
        &self,
        scope: Scope<'_, Self::Conn>,
        fan_in: &FanIn,
    ) -> impl Future<Output = Result<Vec<i64>>> + Send {
        let _ = (scope, fan_in);
        async { Err(lacks_fan_ins()) }
    }

    /// Returns `true` if the engine has runs: fan-ins, and the methods below. The default returns `false`.
    ///
    /// A job gets its [`Job::run_id`] with its first step, or at the latest by the claim after its first signal, and keeps it when
    /// it is dead or done. Once it has *begun*, it counts as processing for its unique key. Its steps, its signals and the
    /// fan-ins of its joins go when it is neither live, dead nor kept.
    fn has_runs(&self) -> bool {
        false
    }

    /// Lets the job of a claim begin its run, and commits. Returns `false` if the claim does not hold. The default fails.
    fn begin_run(&self, claim: &ClaimId<'_>) -> impl Future<Output = Result<bool>> + Send {
        let _ = claim;
        async { Err(lacks_runs()) }
    }

    /// Stores a step if its claim holds, which then holds until the commit. The job has begun. If the step ends, the job has
    /// one attempt and no error. Fails with [`Error::locked`] rather than wait for a transaction that has the job. An engine whose
    /// heartbeats skip locked jobs leaves at least half of the lease, here and in [`Queues::begin_run`]. After an error the store
    /// rolls the transaction back. The default fails.
    fn save_step(
        &self,
        scope: Scope<'_, Self::Conn>,
        step: &NewStep<'_>,
    ) -> impl Future<Output = Result<SavedStep>> + Send {
        let _ = (scope, step);
        async { Err(lacks_runs()) }
    }

    /// Releases a claim until the deadline of the open wait with this number, and sets its [`Step::suspended_by`]. Wakes the
    /// queue. Returns `false` if the claim does not hold. The default fails.
    ///
    /// While that wait [suspends](Step::suspends) the job, a signal of its name or the end of its last member makes the job ready.
    /// If either came before, it is ready at once.
    fn suspend_run(
        &self,
        claim: &ClaimId<'_>,
        number: i64,
    ) -> impl Future<Output = Result<bool>> + Send {
        let _ = (claim, number);
        async { Err(lacks_runs()) }
    }

    /// Stores a signal without a lock on its job, and wakes the queue. Returns `false` if that job is not live, or has
    /// expired. The default fails.
    fn send_signal(
        &self,
        scope: Scope<'_, Self::Conn>,
        signal: &NewSignal<'_>,
    ) -> impl Future<Output = Result<bool>> + Send {
        let _ = (scope, signal);
        async { Err(lacks_runs()) }
    }

    /// Gives a new job the run of a dead one that this transaction has taken. It has begun, and no wait suspends it. The
    /// default fails.
    fn requeue_run(
        &self,
        scope: Scope<'_, Self::Conn>,
        run_id: i64,
        job: i64,
    ) -> impl Future<Output = Result<()>> + Send {
        let _ = (scope, run_id, job);
        async { Err(lacks_runs()) }
    }

    /// Returns a page of steps from one snapshot. The default has none.
    fn list_steps(&self, page: RunPage) -> impl Future<Output = Result<Vec<Step>>> + Send {
        let _ = page;
        async { Ok(Vec::new()) }
    }

    /// Returns a page of signals. The default has none.
    fn list_signals(&self, page: RunPage) -> impl Future<Output = Result<Vec<Signal>>> + Send {
        let _ = page;
        async { Ok(Vec::new()) }
    }
}
