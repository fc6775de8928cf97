//! Writes that share a commit.
//!
//! A commit costs about the same for one row as for many. Concurrent calls wait in a lane, and all
//! waiting calls of a lane become one batch. The store manages the lanes, fairness and limits. An
//! engine decides which writes may share a lane and a batch, and executes a batch in one commit.

use std::fmt;
use std::mem::discriminant;
use std::time::{Duration, Instant};

use alkstore_macros::facade;

use crate::engine::{
    Backend, BoundedClaim, ClaimId, Enqueue, Job, NewEvent, NewStep, Settlement, Write,
};
use crate::error::{Error, Result};

/// One write of a call.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Change<'a> {
    Enqueue(Enqueue<'a>),
    Append(NewEvent<'a>),
    /// It has no output, for which a [`Write`] has no room.
    Settle(Settlement<'a>),
    Claim(BoundedClaim<'a>),
    /// Only for an engine with a [`Batches::step_lane`].
    Save(NewStep<'a>),
}

impl Change<'_> {
    #[inline]
    pub(crate) fn payload(&self) -> &[u8] {
        match self {
            Self::Enqueue(job) => job.payload,
            Self::Append(event) => event.payload,
            Self::Save(step) => step.value.unwrap_or_default(),
            Self::Settle(_) | Self::Claim(_) => &[],
        }
    }

    #[inline]
    pub(crate) fn lane(&self, engine: &impl Batches) -> u64 {
        match self {
            Self::Save(_) => engine.step_lane().unwrap_or_default(),
            _ => self.with_write(|write| engine.lane(write)),
        }
    }
}

/// The kinds of writes that an engine can run in one commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Sharing {
    /// Any mix of them.
    AnyKinds,
    /// Those of one field of [`Writes`], and of claims those that [one search](BoundedClaim::shares_with) serves.
    OneKind,
}

/// The writes of a batch by their kind, see [`Batch::take`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Writes<'a> {
    /// Jobs to enqueue. Those of a queue are neighbours, in the order of their calls.
    pub jobs: Vec<Enqueue<'a>>,
    /// Events to append, likewise by their stream.
    pub events: Vec<NewEvent<'a>>,
    /// Claims to end.
    pub settlements: Vec<Settlement<'a>>,
    /// Requests to claim jobs.
    pub claims: Vec<BoundedClaim<'a>>,
    /// Steps of the kind [`Step`](super::StepKind::Step) that [change no job](NewStep::changes_job), for an engine with a
    /// [`Batches::step_lane`]. The result of each is [`Written::Completed`]: `true` if it is stored as by
    /// [`Queues::save_step`](super::Queues::save_step), and `false` to leave it to that.
    pub steps: Vec<NewStep<'a>>,
    /// Position in the batch of each of these writes.
    positions: Vec<usize>,
}

impl Writes<'_> {
    /// Returns the result of [`Batches::write_batch`], from those of the writes in the order of the fields.
    pub fn results(&self, results: impl IntoIterator<Item = Written>) -> Vec<Written> {
        let mut results = Vec::from_iter(std::iter::zip(&self.positions, results));
        results.sort_unstable_by_key(|(position, _)| **position);
        results.into_iter().map(|(_, written)| written).collect()
    }
}

/// Result of one [`Write`] of the same kind.
#[derive(Debug)]
pub enum Written {
    /// Id of the inserted job.
    Inserted(i64),
    /// Offset of the appended event.
    Appended(i64),
    /// `true` if the completion took effect.
    Completed(bool),
    /// The claimed jobs.
    Claimed(Vec<Job>),
}

/// Failure of a batch, which decides what happens to its calls.
#[derive(Debug)]
pub enum BatchError {
    /// Nothing was committed, and one of the writes may be the reason. If the batch has several
    /// calls, each of them runs alone.
    Refused(Error),
    /// Nothing was committed, because a transaction holds a row that one of the writes needs. Each
    /// call runs alone and waits for its rows outside of the lane.
    Contended(Error),
    /// Nothing was committed, because a resource of the whole lane is held. The calls form a new
    /// batch after a pause, until their deadlines.
    Blocked(Error),
    /// The batch may have been committed, or its calls cannot succeed alone. Each call gets this
    /// error.
    Failed(Error),
}

/// Properties of an engine's batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Batching {
    /// `true` if a batch that has begun ends within the same poll. Otherwise each batch runs on a
    /// task of its own, with calls of one runtime only.
    pub inline: bool,
    /// Timeout of a call, counted from its start.
    pub timeout: Duration,
}

/// The calls of one batch, handed to [`Batches::write_batch`].
pub struct Batch<'b>(pub(super) Selection<'b>);

pub(super) struct Selection<'b> {
    pub(super) calls: &'b mut (dyn Calls + 'static),
    /// Texts that the results of [`Batch::begin`] borrow.
    pub(super) packed: Vec<Option<String>>,
}

/// Source of a batch's writes. The store implements it.
pub(crate) trait Calls: fmt::Debug + Send + Sync {
    /// Selects the calls of the batch.
    fn begin(&mut self, can_share: &dyn Fn(&Change<'_>, &Change<'_>) -> bool);

    /// Returns the writes of the selected calls.
    fn writes(&self) -> Vec<Change<'_>>;

    /// Returns the latest deadline of the selected calls.
    fn deadline(&self) -> Option<Instant>;

    /// Returns the number of the lane.
    fn lane(&self) -> u64;
}

impl fmt::Debug for Batch<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Batch").field(&self.0.calls).finish()
    }
}

impl<'b> Batch<'b> {
    pub(crate) fn new(calls: &'b mut (dyn Calls + 'static)) -> Self {
        let packed = Vec::new();
        Self(Selection { calls, packed })
    }

    /// Selects the calls of the batch as [`Batch::begin`] does, and returns their writes by kind.
    ///
    /// ```
    /// # use alkstore::engine::{Batch, Sharing};
    /// # fn example(batch: &mut Batch<'_>) {
    /// println!("{} jobs share a commit", batch.take(Sharing::AnyKinds).jobs.len());
    /// # }
    /// ```
    pub fn take(&mut self, sharing: Sharing) -> Writes<'_> {
        self.0.calls.begin(&|first, other| match (first, other) {
            _ if sharing == Sharing::AnyKinds => true,
            (Change::Claim(first), Change::Claim(other)) => first.shares_with(other),
            _ => discriminant(first) == discriminant(other),
        });
        let (changes, mut writes) = (self.0.calls.writes(), Writes::default());
        writes.positions.extend(0..changes.len());
        writes.positions.sort_by_key(|at| match changes[*at] {
            Change::Enqueue(job) => (0, Some(job.queue)),
            Change::Append(event) => (1, Some(event.stream)),
            Change::Settle(_) => (2, None),
            Change::Claim(_) => (3, None),
            Change::Save(_) => (4, None),
        });
        for at in &writes.positions {
            match changes[*at] {
                Change::Enqueue(job) => writes.jobs.push(job),
                Change::Append(event) => writes.events.push(event),
                Change::Settle(settlement) => writes.settlements.push(settlement),
                Change::Claim(claim) => writes.claims.push(claim),
                Change::Save(step) => writes.steps.push(step),
            }
        }
        writes
    }

    /// Returns the latest deadline of the batch's calls. `None` before [`Batch::begin`], and if no
    /// call is left.
    ///
    /// ```
    /// # fn example(batch: &alkstore::engine::Batch<'_>) {
    /// if let Some(deadline) = batch.deadline() {
    ///     println!("{:?} left", deadline.saturating_duration_since(std::time::Instant::now()));
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.0.calls.deadline()
    }

    /// Returns the number that [`Batches::lane`] gave to the writes of the batch.
    #[must_use]
    pub fn lane(&self) -> u64 {
        self.0.calls.lane()
    }
}

/// Operations on batches.
#[facade]
pub trait Batches: Backend {
    /// Returns the properties of the engine's batches.
    fn batching(&self) -> Batching;

    /// Returns the number of the lane for a write. Writes that may wait for different resources, such
    /// as publishes to two streams, belong in different lanes.
    fn lane(&self, write: &Write<'_>) -> u64;

    /// Returns the number of the lane in which the steps of runs share commits, see [`Writes::steps`]. The engine must then use
    /// [`Batch::take`]. With `None`, the default, each step is saved alone.
    fn step_lane(&self) -> Option<u64> {
        None
    }

    /// Returns the transient error of a write that has reached its deadline, with the reason of the
    /// wait.
    fn timeout_error(&self, write: &Write<'_>) -> Error;

    /// Executes a batch in one commit and returns one result for each write, in order.
    ///
    /// The engine first waits for its resources, such as a connection or the writer. It calls
    /// [`Batch::take`] or [`Batch::begin`] when there is nothing left to wait for: only that call selects the
    /// calls of the batch. An error before `begin` applies to all waiting calls.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before `begin`, nothing happens.
    fn write_batch(
        &self,
        batch: Batch<'_>,
    ) -> impl Future<Output = Result<Vec<Written>, BatchError>> + Send;

    /// Releases claims as if they had never been made: the jobs are pending again, with one attempt
    /// less. Claims that do not hold any more stay as they are. Wakes the queues.
    fn release_claims(&self, claims: &[ClaimId<'_>]) -> impl Future<Output = Result<()>> + Send;
}
