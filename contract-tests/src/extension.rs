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
    Upkeep,
    /// A worker's consumer is listed from its start, and its attempts at an event are stored.
    ConsumerState,
    /// Schedules keep the maximum of their retry delay.
    ScheduleBackoff,
    /// Locks and claims that a clock ahead has made are shortened to their lease.
    LeaseCorrection,
    /// Transactions that append to a stream do not wait for each other.
    StagedEvents,
    /// A transaction can cancel a job, by its id or by its unique key.
    CancelInTx,
    /// Plain SQL in any transaction can enqueue a job and append an event.
    SqlProducers,
    /// Schedules can follow a cron expression, be paused and be run at once.
    Cron,
    /// Queues have policies, and jobs have groups, outputs and progress.
    Policies,
    /// A dead job keeps its progress.
    DeadProgress,
    /// A wait for a job ends at its expiry.
    ExpiryEndsWaits,
    /// A drain can move a rate by parts of a second.
    RateShift,
    /// The offset of a consumer can be moved back.
    Rewind,
    /// The numbers of attempts are stored by minute and by worker.
    Activity,
    /// The order of a consumer by key is stored with the consumer, and no policy removes it.
    ConsumerOrder,
    /// A grouped job that is replaced, or is the next run of a key, keeps the time at which it joined its group.
    JoinTimes,
    /// A unique job can be debounced.
    Debounce,
    /// A store can have the stopped clock of a test.
    StoppedClock,
    /// An interval schedule has a rule for missed boundaries, and a schedule can skip while its job is live.
    ScheduleRules,
    /// A claim can be bounded in bytes.
    BoundedClaims,
    /// The deaths in a queue can leave notices.
    DeathNotices,
    /// A job can follow the ends of many others.
    FanIns,
    /// A policy can give each group a rate.
    GroupRates,
    /// A job can have steps, waits and signals.
    Runs,
    /// A claim honours `BoundedClaim::free_slots`, so it never prefetches a job's last attempt.
    FreeSlots,
    /// Work can't stall unnoticed. A replaced job keeps its place, idle and busy workers both
    /// detect expiries, and a fan-in can be found while it has live members. These cases also use
    /// workflows, fan-ins, policies, debouncing and death notices.
    Liveness,
    /// Retried steps, workflow handles, graceful cancellation, continuations and the workflow
    /// policies. These cases also need everything that [`Extension::Liveness`] does, and a stopped
    /// clock.
    RunControl,
    /// Running a job now, restarts, bulk cancels, error histories and lists of waits. These cases
    /// also need everything that [`Extension::RunControl`] does.
    Repairs,
    /// Jobs, events and steps can be stored by a command in the application's own transaction.
    /// These cases also need everything that [`Extension::RunControl`] does.
    Commands,
    /// Part of a transaction can be undone with `Tx::savepoint`. These cases also use workflows and
    /// [`Extension::CancelInTx`].
    Savepoints,
    /// A running job's attempt can be refunded. These cases also use error histories.
    AttemptRefunds,
    /// Compensations, points of no return, and cancellation requests that no job escapes. These cases also
    /// need everything that [`Extension::Repairs`] does, and [`Extension::CancelInTx`].
    Sagas,
    /// The errors and ages of failing steps and consumers, and running listed jobs now. These cases also
    /// need everything that [`Extension::Sagas`] does, and [`Extension::ConsumerState`].
    Outages,
    /// A new consumer can skip its stream's history. These cases also need
    /// [`Extension::ConsumerState`].
    StartAtEnd,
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
