//! The database: the committed state, the writer and the clock.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use alkstore::engine::{Background, LeaseClock, TopicSet, locked};
use alkstore::testing::Clock;
use alkstore::{Error, Job, Result, ScheduleInfo};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;

use super::activity::Activity;
use super::notify::Hubs;
use super::queue::TakenKey;
use super::rules::Rules;
use super::stream::Stream;
use super::writer::{Writer, WriterGuard};
use super::{Fault, lock};
use crate::support::since_epoch;

/// A database in memory.
#[derive(Debug, Default)]
pub struct Database {
    committed: Mutex<State>,
    /// The lock of the writer.
    pub(super) writer: Arc<Writer>,
    /// The seconds by which the clock is ahead of the host's.
    ahead: Arc<AtomicI64>,
    /// The start of the runtime's clock, if the database uses it.
    started: Option<(Instant, Duration)>,
    /// The clock that replaces both, once a store was opened with it.
    pub(super) stopped: OnceLock<Clock>,
    connectivity: watch::Sender<Connectivity>,
    calls: AtomicU64,
    leases: OnceLock<LeaseClock>,
    pub(super) hubs: Hubs,
    /// The business rows that transactions have locked, for [`Fault::DeadlockVictimCommits`].
    pub(super) locked_rows: Mutex<BTreeSet<String>>,
    pub(super) fault: Option<Fault>,
}

/// The outcome of each operation before it reaches the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Connectivity {
    /// It succeeds.
    #[default]
    Up,
    /// It fails.
    Failing {
        /// A transient error.
        transient: bool,
    },
    /// It waits until the outage ends. Claims, and writes that are batched with concurrent calls,
    /// instead fail after the busy timeout.
    Silent,
    /// Only listening fails.
    Deaf,
}

/// Everything that is stored.
#[derive(Debug, Clone, Default)]
pub(super) struct State {
    /// The business table.
    pub(super) rows: BTreeSet<String>,
    /// Live and dead jobs by id.
    pub(super) jobs: BTreeMap<i64, Job>,
    /// Taken keys of unique jobs, by queue and key.
    pub(super) keys: BTreeMap<(String, String), TakenKey>,
    /// The dead job that was the last to have a key, by queue and key.
    pub(super) died_with_key: BTreeMap<(String, String), i64>,
    /// The greatest id so far.
    pub(super) last_job: i64,
    pub(super) step_key_salt: Option<i64>,
    pub(super) streams: BTreeMap<String, Stream>,
    /// Saved offsets by stream and consumer.
    pub(super) offsets: BTreeMap<(String, String), i64>,
    /// Attempts at the next event, by stream and consumer.
    pub(super) attempts: BTreeMap<(String, String), i64>,
    /// The saved offset at which a consumer is failing, and its failure, by stream and consumer.
    pub(super) failures: BTreeMap<(String, String), (i64, alkstore::ConsumerFailure)>,
    /// Stream and name of each consumer by key.
    pub(super) by_key: BTreeSet<(String, String)>,
    pub(super) locks: BTreeMap<String, lock::Record>,
    /// The greatest token so far.
    pub(super) last_token: i64,
    pub(super) schedules: BTreeMap<String, ScheduleInfo>,
    /// Settings of the notices, by the queue whose deaths leave them.
    pub(super) death_notices: BTreeMap<String, alkstore::engine::JobSettings>,
    /// Fan-ins by id, without their counts.
    pub(super) fan_ins: BTreeMap<i64, alkstore::FanIn>,
    /// Ended members by fan-in and id.
    pub(super) ended_members: BTreeMap<(i64, i64), alkstore::EndedMember>,
    /// The last leased second of each member that was deleted or expired during an attempt.
    pub(super) lease_ends: BTreeMap<i64, i64>,
    /// The follow-ups whose members may be live.
    pub(super) awaiting: BTreeSet<i64>,
    /// Steps and signals by run and number.
    pub(super) steps: BTreeMap<(i64, i64), alkstore::Step>,
    pub(super) signals: BTreeMap<(i64, i64), alkstore::Signal>,
    /// The jobs that have begun their runs.
    pub(super) begun: BTreeSet<i64>,
    /// The runs whose dead jobs the open transaction has taken.
    pub(super) requeued: BTreeSet<i64>,
    /// The microsecond of the next claim, by queue and group.
    pub(super) rated: BTreeMap<(String, String), i64>,
    /// Paused queues.
    pub(super) paused: BTreeSet<String>,
    /// Policies, each with the microsecond of its next claim.
    pub(super) policies: BTreeMap<String, (alkstore::Policy, i64)>,
    /// Time and turn of the opened jobs that no claim has taken since.
    pub(super) opened: BTreeMap<i64, (i64, i64)>,
    pub(super) done: BTreeMap<i64, Job>,
    pub(super) activity: Activity,
}

/// One operation: the state that it reads and changes, and its time.
pub(super) struct Work<'w> {
    pub(super) state: &'w mut State,
    /// The topics to wake after the commit.
    pub(super) wakes: &'w mut TopicSet,
    pub(super) rules: Rules,
    /// The jobs that have died in it. They leave their notices, and tell their fan-ins, when it is dropped.
    pub(super) died: Vec<Job>,
    /// The state before the wait for the writer, for faults that lack a row lock.
    pub(super) stale: Option<Box<State>>,
}

impl Database {
    /// Creates an empty database that keeps the contract.
    #[must_use]
    pub fn new() -> Arc<Self> {
        Self::with_fault(None)
    }

    /// Creates an empty database that breaks one rule, or none.
    #[must_use]
    pub fn with_fault(fault: Option<Fault>) -> Arc<Self> {
        Arc::new(Self {
            fault,
            ..Self::installed()
        })
    }

    /// Creates an empty database that uses the clock of the runtime, which tests can pause.
    #[must_use]
    pub fn on_tokio_time() -> Arc<Self> {
        Arc::new(Self {
            started: Some((Instant::now(), since_epoch())),
            ..Self::installed()
        })
    }

    fn installed() -> Self {
        let state = State {
            // A test may have seeded `fastrand`.
            step_key_salt: Some(RandomState::new().hash_one(()).cast_signed()),
            ..State::default()
        };
        Self {
            committed: Mutex::new(state),
            ..Self::default()
        }
    }

    /// Sets the outcome of operations from now on.
    ///
    /// This affects `Store::begin_tx`, but not commits, rollbacks, savepoints or direct use of a
    /// [`ReferenceTx`](super::ReferenceTx). An operation that is already waiting for the write lock
    /// still completes, as do calls that join its batch.
    pub fn set_connectivity(&self, connectivity: Connectivity) {
        self.connectivity.send_replace(connectivity);
    }

    pub(super) fn is_deaf(&self) -> bool {
        *self.connectivity.borrow() == Connectivity::Deaf
    }

    /// Returns the number of calls so far, including those that failed.
    #[must_use]
    pub fn calls(&self) -> u64 {
        self.calls.load(Ordering::SeqCst)
    }

    /// Returns the current time since the epoch.
    #[must_use]
    pub fn time(&self) -> Duration {
        let (seconds, subsec) = self.instant();
        Duration::from_secs(u64::try_from(seconds).unwrap_or(0)) + subsec
    }

    /// Counts a call, and waits or fails as [`Database::set_connectivity`] demands.
    pub(super) async fn connect(&self) -> Result<()> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        let mut connectivity = self.connectivity.subscribe();
        let answer = connectivity.wait_for(|now| *now != Connectivity::Silent);
        match answer.await.map(|now| *now) {
            Ok(Connectivity::Failing { transient: true }) => {
                Err(Error::transient("the call failed", "the database is away"))
            }
            Ok(Connectivity::Failing { transient: false }) => {
                Err(Error::database("the call failed", "the database is broken"))
            }
            _ => Ok(()),
        }
    }

    /// Moves the clock by `seconds`, forwards or backwards.
    pub fn advance(&self, seconds: i64) {
        self.ahead.fetch_add(seconds, Ordering::SeqCst);
    }

    /// Returns the clock that [`Database::advance`] moves.
    #[must_use]
    pub fn clock(&self) -> Clock {
        Clock::from_offset(Arc::clone(&self.ahead))
    }

    /// Closes all receivers for good, like an engine that has lost its database.
    pub fn remove(&self) {
        if self.fault != Some(Fault::RemovalLeavesReceivers) {
            self.hubs.close_all();
        }
    }

    /// Locks the committed state for one operation, never while waiting.
    pub(super) fn committed(&self) -> MutexGuard<'_, State> {
        locked(&self.committed)
    }

    pub(super) fn leases(&self) -> &LeaseClock {
        self.leases
            .get_or_init(|| LeaseClock::new(self.instant().0))
    }

    /// Returns the runtime whose clock the database uses, if it does.
    pub(super) fn background(&self) -> Option<Background> {
        self.started
            .and(Handle::try_current().ok())
            .map(Background::on)
    }

    /// Waits until this operation may write.
    pub(super) async fn acquire_writer(&self, timeout: Duration) -> Result<WriterGuard> {
        self.acquire(Arc::clone(&self.writer), timeout).await
    }

    pub(super) async fn acquire(
        &self,
        writer: Arc<Writer>,
        timeout: Duration,
    ) -> Result<WriterGuard> {
        let acquired = writer.acquire();
        let timeout = match self.fault {
            Some(Fault::BusyWaitsForEver) => Duration::MAX,
            _ => timeout,
        };
        tokio::time::timeout(timeout, acquired)
            .await
            .map_err(|_| self.busy())
    }

    /// Returns the error of an operation that has waited too long for the writer.
    pub(super) fn busy(&self) -> Error {
        let context = "the writer is busy";
        let cause = "another transaction held it for longer than the busy timeout";
        match self.fault {
            Some(Fault::BusyIsPermanent) => Error::database(context, cause),
            Some(Fault::BusyHasNoCause) => Error::transient("timed out", "timed out"),
            _ => Error::transient(context, cause),
        }
    }

    /// Begins an operation at the current time.
    pub(super) fn work<'w>(&self, state: &'w mut State, wakes: &'w mut TopicSet) -> Work<'w> {
        let (now, subsec) = self.instant();
        Work {
            state,
            wakes,
            died: Vec::new(),
            stale: None,
            rules: Rules {
                now,
                leases: match self.fault {
                    Some(Fault::LeasesLapseInTx) => now,
                    _ if self.stopped.get().is_some() => now,
                    _ => self.leases().time(now),
                },
                subsec,
                fault: self.fault,
            },
        }
    }

    /// Returns the current unix second, and the time since it began.
    pub(super) fn instant(&self) -> (i64, Duration) {
        if let Some(instant) = self.stopped.get().and_then(Clock::stands_at) {
            return instant;
        }
        let host = match self.started {
            Some((start, since_epoch)) => since_epoch + start.elapsed(),
            None => since_epoch(),
        };
        let seconds = i64::try_from(host.as_secs()).unwrap_or(i64::MAX);
        let subsec = Duration::from_nanos(host.subsec_nanos().into());
        let ahead = self.ahead.load(Ordering::SeqCst);
        (seconds.saturating_add(ahead), subsec)
    }
}
