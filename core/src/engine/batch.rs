//! Writes that share a commit.
//!
//! A commit costs about the same for one row as for many. Concurrent calls wait in a lane, and all
//! waiting calls of a lane become one batch. The store manages the lanes, fairness and limits. An
//! engine decides which writes may share a lane and a batch, and executes a batch in one commit.

use std::fmt;
use std::time::{Duration, Instant};

use alkstore_macros::facade;

use crate::engine::{Backend, ClaimId, ClaimRequest, Completion, Job, NewEvent, NewJob};
use crate::error::{Error, Result};

/// One write of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Write<'a> {
    /// Inserts a job.
    Insert(NewJob<'a>),
    /// Appends an event.
    Append(NewEvent<'a>),
    /// Ends a claim.
    Complete(Completion<'a>),
    /// Claims jobs.
    Claim(ClaimRequest<'a>),
}

impl Write<'_> {
    /// Returns the operation's name for error messages.
    ///
    /// ```
    /// # use alkstore::engine::{ClaimRequest, Write};
    /// let request = ClaimRequest { queue: "mail", worker: "worker-1", limit: 1 };
    /// assert_eq!(Write::Claim(request).operation(), "claiming");
    /// ```
    #[must_use]
    pub fn operation(&self) -> &'static str {
        match self {
            Self::Insert(_) => "enqueueing",
            Self::Append(_) => "publishing",
            Self::Complete(_) => "ending a claim",
            Self::Claim(_) => "claiming",
        }
    }

    /// Returns the size of the payload in bytes.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Insert(job) => job.payload.len(),
            Self::Append(event) => event.payload.len(),
            Self::Complete(_) | Self::Claim(_) => 0,
        }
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
pub struct Batch<'b>(&'b mut (dyn Calls + 'static));

/// Source of a batch's writes. The store implements it.
pub(crate) trait Calls: fmt::Debug + Send + Sync {
    /// Selects the calls of the batch.
    fn begin(&mut self, can_share: &dyn Fn(&Write<'_>, &Write<'_>) -> bool);

    /// Returns the writes of the selected calls.
    fn writes(&self) -> Vec<Write<'_>>;

    /// Returns the latest deadline of the selected calls.
    fn deadline(&self) -> Option<Instant>;

    /// Returns the number of the lane.
    fn lane(&self) -> u64;
}

impl fmt::Debug for Batch<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Batch").field(&self.0).finish()
    }
}

impl<'b> Batch<'b> {
    pub(crate) fn new(calls: &'b mut (dyn Calls + 'static)) -> Self {
        Self(calls)
    }

    /// Selects the calls of the batch and returns their writes: the call that has waited longest, and
    /// those of its lane whose writes `can_share` a batch with its first one.
    ///
    /// Calls that were dropped before are not part of the batch. If none is left, there are no writes
    /// and nothing to do.
    ///
    /// ```
    /// # use alkstore::engine::{Batch, BatchError, Written};
    /// # async fn example(batch: &mut Batch<'_>) -> Result<Vec<Written>, BatchError> {
    /// let writes = batch.begin(|_first, _write| true);
    /// println!("{} writes share a commit", writes.len());
    /// # Ok(Vec::new()) }
    /// ```
    pub fn begin(&mut self, can_share: impl Fn(&Write<'_>, &Write<'_>) -> bool) -> Vec<Write<'_>> {
        self.0.begin(&can_share);
        self.0.writes()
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
        self.0.deadline()
    }

    /// Returns the number that [`Batches::lane`] gave to the writes of the batch.
    #[must_use]
    pub fn lane(&self) -> u64 {
        self.0.lane()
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

    /// Returns the transient error of a write that has reached its deadline, with the reason of the
    /// wait.
    fn timeout_error(&self, write: &Write<'_>) -> Error;

    /// Executes a batch in one commit and returns one result for each write, in order.
    ///
    /// The engine first waits for its resources, such as a connection or the writer. It calls
    /// [`Batch::begin`] when there is nothing left to wait for: only that call selects the calls of
    /// the batch. An error before `begin` applies to all waiting calls.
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
