//! Optional parts of the contract, and the skipping of their cases.

use std::io::Write;

use crate::Harness;

/// The extensions of one feature. An engine usually implements a whole group, and says so in
/// [`Harness::has`] and in [`contract!`](crate::contract):
///
/// ```
/// use alkstore_contract_tests::{Extension, ExtensionGroup};
///
/// # struct MyHarness;
/// # impl MyHarness {
/// fn has(&self, extension: Extension) -> bool {
///     matches!(extension.group(), ExtensionGroup::Workers | ExtensionGroup::Schedules)
/// }
/// # }
/// # assert!(MyHarness.has(Extension::Cron) && !MyHarness.has(Extension::Runs));
/// // contract!(mine: MyHarness, extensions: [Workers, Schedules]);
/// ```
///
/// A group never gains members. New extensions come in new groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ExtensionGroup {
    /// Leases that survive long transactions and clock changes, bounded prefetching, and the
    /// stopped test clock.
    Workers,
    /// Cancelling in a transaction, debouncing and dead job notices.
    Jobs,
    /// Stored consumer state, appends that don't block each other, and rewinds.
    Streams,
    /// Cron, and the rules and controls of schedules.
    Schedules,
    /// Limits, rates, ordered groups, results, progress and consumers by key.
    QueuePolicies,
    /// Fan-ins and durable workflows. Also needs `Workers`, `Jobs` and `QueuePolicies`.
    Workflows,
    /// Worker activity, restarts, bulk cancels and other repairs. Also needs `Workflows`.
    Operations,
    /// Jobs, events and steps that are stored through plain SQL or another driver. Also needs
    /// `Workflows`.
    Sql,
    /// Savepoints.
    Transactions,
    /// Recovering from a crash next to a long job. Also needs `Operations`.
    Recovery,
    /// Sagas, and the stricter rules for cancelling.
    Compensation,
    /// Showing what keeps failing, and ending backoffs in bulk. Also needs `Compensation` and `Streams`.
    Diagnosis,
    /// Consumers that start at the end of their stream. Also needs `Streams`.
    Consumers,
    /// Backoffs that hold up neither groups nor rollbacks. Also needs `Diagnosis`.
    Retries,
}

/// An optional part of the contract. Its cases run only if [`Harness::has`] returns `true` for it.
///
/// Most engines enable extensions by [group](ExtensionGroup). Name single ones if yours implements
/// only part of a group.
///
/// ```
/// use alkstore_contract_tests::{Extension, ExtensionGroup};
///
/// # struct MyHarness;
/// # impl MyHarness {
/// fn has(&self, extension: Extension) -> bool {
///     extension.group() == ExtensionGroup::Workers || extension == Extension::Cron
/// }
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Extension {
    /// Heartbeats, acks and renewals do not wait behind transactions, and leases outlast a
    /// transaction that holds the only writer.
    ///
    /// Without it, leases can expire during long transactions.
    Upkeep,
    /// A worker's consumer is listed from its start, and its attempts at an event are stored.
    ///
    /// Without it, a consumer isn't listed until it saves an offset, and counts its attempts in
    /// memory.
    ConsumerState,
    /// Schedules keep the maximum of their retry delay.
    ///
    /// Without it, schedules reject `backoff_max`.
    ScheduleBackoff,
    /// Locks and claims that a clock ahead has made are shortened to their lease.
    ///
    /// Without it, setting the clock back lengthens leases.
    LeaseCorrection,
    /// Transactions that append to a stream do not wait for each other.
    ///
    /// Without it, appends block like `publish_tx`.
    StagedEvents,
    /// A transaction can cancel a job, by its id or by its unique key.
    ///
    /// Without it, `cancel_tx` and `cancel_unique_tx` fail.
    CancelInTx,
    /// Plain SQL in any transaction can enqueue a job and append an event.
    ///
    /// Without it, only Rust can enqueue and append.
    SqlProducers,
    /// Schedules can follow a cron expression, be paused and be run at once.
    ///
    /// Without it, cron schedules fail, and so does pausing, resuming or triggering any schedule.
    /// Cron and paused schedules can't be imported.
    Cron,
    /// Queues have policies, and jobs have groups, outputs and progress.
    ///
    /// Without it, policies, groups, outputs, progress and by-key consumers fail.
    Policies,
    /// A dead job keeps its progress.
    ///
    /// Without it, dead jobs have no progress.
    DeadProgress,
    /// A wait for a job ends at its expiry.
    ///
    /// Without it, `wait` only notices the expiry at its timeout.
    ExpiryEndsWaits,
    /// A drain can move a rate by parts of a second.
    ///
    /// Without it, a drain on a running clock gets at most one burst per second from a rate-limited
    /// queue.
    RateShift,
    /// The offset of a consumer can be moved back.
    ///
    /// Without it, `Stream::rewind` fails.
    Rewind,
    /// The numbers of attempts are stored by minute and by worker.
    ///
    /// Without it, the dashboard shows no throughput or workers.
    Activity,
    /// The order of a consumer by key is stored with the consumer, and no policy removes it.
    ///
    /// Without it, `set_policy` can remove a by-key consumer's ordering until the consumer
    /// restarts.
    ConsumerOrder,
    /// A grouped job that is replaced, or is the next run of a key, keeps the time at which it joined its group.
    ///
    /// Without it, a replaced job can overtake a delayed job in its group.
    JoinTimes,
    /// A unique job can be debounced.
    ///
    /// Without it, `debounce` fails.
    Debounce,
    /// A store can have the stopped clock of a test.
    ///
    /// Without it, `drain_for` rejects a stopped clock.
    StoppedClock,
    /// An interval schedule has a rule for missed boundaries, and a schedule can skip while its job is live.
    ///
    /// Without it, `every` and `skip_while_live` fail, including on import.
    ScheduleRules,
    /// A claim can be bounded in bytes.
    ///
    /// Without it, a worker can prefetch 200 large jobs after seeing small ones.
    BoundedClaims,
    /// The deaths in a queue can leave notices.
    ///
    /// Without it, workers with a `deaths()` source fail.
    DeathNotices,
    /// A job can follow the ends of many others.
    ///
    /// Without it, sending a fan-in fails.
    FanIns,
    /// A policy can give each group a rate.
    ///
    /// Without it, policies reject `group_rate`.
    GroupRates,
    /// A job can have steps, waits and signals.
    ///
    /// Without it, workflow steps and signals fail.
    Runs,
    /// A claim honours `BoundedClaim::free_slots`, so it never prefetches a job's last attempt.
    ///
    /// Without it, a crash can kill prefetched jobs that never started.
    FreeSlots,
    /// Work can't stall unnoticed. A replaced job keeps its place, idle and busy workers both
    /// detect expiries, and a fan-in can be found while it has live members. These cases also use
    /// workflows, fan-ins, policies, debouncing and death notices.
    ///
    /// Without it, busy unique keys and follow-ups can stall.
    Liveness,
    /// Retried steps, workflow handles, graceful cancellation, continuations and the workflow
    /// policies. These cases also need everything that [`Extension::Liveness`] does, and a stopped
    /// clock.
    ///
    /// Without it, `try_step`, workflow handles, `continue_with`, `resume_priority` and
    /// `free_group_on_wait` fail.
    RunControl,
    /// Running a job now, restarts, bulk cancels, error histories and lists of waits. These cases
    /// also need everything that [`Extension::RunControl`] does.
    ///
    /// Without it, `run_now`, `plan_restart`, `cancel_where` and `Queue::suspended` fail, and jobs
    /// have no error history.
    Repairs,
    /// Jobs, events and steps can be stored by a command in the application's own transaction.
    /// These cases also need everything that [`Extension::RunControl`] does.
    ///
    /// Without it, `command`, `apply_sql` and `step_sql` fail.
    Commands,
    /// Part of a transaction can be undone with `Tx::savepoint`. These cases also use workflows and
    /// [`Extension::CancelInTx`].
    ///
    /// Without it, `Tx::savepoint` fails.
    Savepoints,
    /// A running job's attempt can be refunded. These cases also use error histories.
    ///
    /// Without it, a long job on its last attempt delays the other jobs that are recovering from a
    /// crash.
    AttemptRefunds,
    /// Compensations, points of no return, and cancellation requests that no job escapes. These cases also
    /// need everything that [`Extension::Repairs`] does, and [`Extension::CancelInTx`].
    ///
    /// Without it, `add_compensation`, `point_of_no_return`, `StepRetry::cancellable`,
    /// `discard_unconsumed_signals` and `latest` by key fail. A cancellation request can also miss
    /// a retried or requeued job.
    Sagas,
    /// The errors and ages of failing steps and consumers, and running listed jobs now. These cases also
    /// need everything that [`Extension::Sagas`] does, and [`Extension::ConsumerState`].
    ///
    /// Without it, ending backoffs in bulk fails. Failing steps and consumers show no error, and
    /// each try resets a wait's age.
    Outages,
    /// A new consumer can skip its stream's history. These cases also need
    /// [`Extension::ConsumerState`].
    ///
    /// Without it, a new consumer with `start_at_end` reports an error and receives nothing.
    StartAtEnd,
    /// A backoff can free its group, and a cancellation request ends a saga's backoff. These cases also
    /// need everything that [`Extension::Outages`] does. They include concurrent steps, for which a workflow must be
    /// able to have several unfinished retries.
    ///
    /// Without it, policies reject `free_group_on_retry`, a rollback waits for the next retry, and
    /// only dead workflows can be restarted.
    LongRetries,
}

impl Extension {
    /// Returns the group that this extension belongs to.
    #[must_use]
    pub fn group(self) -> ExtensionGroup {
        alkstore_macros::__extension_group!(self)
    }

    /// Returns `true` if the engine lacks this extension, and then reports the running case as
    /// skipped on standard error. [`contract!`](crate::contract) calls this before each case that
    /// needs an extension.
    ///
    /// ```
    /// use alkstore_contract_tests::{Extension, Harness};
    ///
    /// async fn a_case<H: Harness>(harness: &H) {
    ///     if Extension::Upkeep.skips(harness) {
    ///         return;
    ///     }
    /// }
    /// ```
    #[must_use]
    pub fn skips(self, harness: &impl Harness) -> bool {
        if harness.has(self) {
            return false;
        }
        let thread = std::thread::current();
        let case = thread.name().unwrap_or("a case");
        let line = format!("skipped {case}: the engine lacks the extension {self:?}\n");
        // The test runner would hide the output of `eprintln!`, because the test does not fail.
        std::io::stderr().write_all(line.as_bytes()).ok();
        true
    }
}
