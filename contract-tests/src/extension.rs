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
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ExtensionGroup {
    /// Leases that survive long transactions and clock changes, bounded prefetching, and the
    /// stopped test clock.
    Workers,
    /// Cancelling in a transaction, debouncing and dead job notices.
    Jobs,
    /// Stored consumer state, appends that don't block each other, rewinds, and starting at the end.
    Streams,
    /// Cron, and the rules and controls of schedules.
    Schedules,
    /// Limits, rates, ordered groups, results, progress and consumers by key.
    QueuePolicies,
    /// Fan-ins, workflows, sagas and repairs. Also needs `Workers`, `Jobs`, `Streams` and
    /// `QueuePolicies`.
    Workflows,
    /// Statistics of attempts and workers.
    Operations,
    /// Jobs, events and steps that are stored through plain SQL or another driver. Also needs
    /// `Workflows`.
    Sql,
    /// Savepoints, and refusing the handles of another database.
    Transactions,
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
    /// A worker's consumer is listed from its start, and its attempts at an event and their
    /// last error are stored.
    ///
    /// Without it, a consumer isn't listed until it saves an offset, counts its attempts in
    /// memory, and shows no error.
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
    /// Queues have policies, and jobs have groups, outputs and progress. See
    /// [`Policies`](alkstore::engine::Policies).
    ///
    /// Without it, policies, groups, outputs, progress and by-key consumers fail.
    Policies,
    /// The offset of a consumer can be moved back.
    ///
    /// Without it, `Stream::rewind` fails.
    Rewind,
    /// The numbers of attempts are stored by minute and by worker.
    ///
    /// Without it, the dashboard shows no throughput or workers, and every enqueue makes each idle
    /// worker attempt a claim.
    Activity,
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
    /// A claim can be bounded in bytes, and never prefetches a job's last attempt.
    ///
    /// Without it, a worker can prefetch 200 large jobs after seeing small ones, and a crash can
    /// kill prefetched jobs that never started.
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
    /// Workflows, with their cancellation, sagas and repairs. See
    /// [`Workflows`](alkstore::engine::Workflows). These cases also use the other extensions that
    /// [their group](ExtensionGroup::Workflows) needs.
    ///
    /// Without it, steps, signals, workflow handles, the workflow policies, `run_now`, `cancel_where`
    /// and `Queue::suspended` fail, and jobs have no error history.
    Runs,
    /// Jobs, events and steps can be stored by a command in the application's own transaction.
    /// These cases also need [`Extension::Runs`].
    ///
    /// Without it, `command`, `apply_sql` and `step_sql` fail.
    Commands,
    /// Part of a transaction can be undone with `Tx::savepoint`. These cases also use workflows and
    /// [`Extension::CancelInTx`].
    ///
    /// Without it, `Tx::savepoint` fails.
    Savepoints,
    /// Stores can tell whether they use the same database.
    ///
    /// Without it, a queue of one database silently acts on the database of the transaction or worker that uses it.
    DatabaseIds,
    /// A new consumer can skip its stream's history. These cases also need
    /// [`Extension::ConsumerState`].
    ///
    /// Without it, a new consumer with `start_at_end` reports an error and receives nothing.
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
