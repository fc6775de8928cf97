//! Steps and signals, and the requests that store and list them.

use std::fmt;

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use crate::engine::{ClaimId, FanIn, Job, JobState};
use crate::error::Result;
use crate::payload;

/// The method that recorded a [`Step`], or the way in which it failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum StepKind {
    /// [`Attempt::step`](crate::worker::Attempt::step) or
    /// [`Attempt::step_tx`](crate::worker::Attempt::step_tx).
    #[default]
    Step,
    /// [`Attempt::sleep`](crate::worker::Attempt::sleep).
    Sleep,
    /// [`Attempt::signal`](crate::worker::Attempt::signal).
    Signal,
    /// [`Attempt::join`](crate::worker::Attempt::join) or
    /// [`Attempt::call`](crate::worker::Attempt::call).
    Join,
    /// An unfinished [`Attempt::try_step`](crate::worker::Attempt::try_step), whose next try is due
    /// at the deadline. The value is an object with the number of `tries` and the last `error`.
    /// `is_polling` is `true` if that was [`Failure::not_yet`](crate::worker::Failure::not_yet), and
    /// `since` is the unix second at which the tries began to fail or to poll. Both may be absent.
    Retry,
    /// A `try_step` that has no tries left. The value has the same form as for `Retry`.
    Failed,
    /// A wait that was ended by a cancellation request. The value is the wait's original kind.
    Cancelled,
    /// [`Attempt::add_compensation`](crate::worker::Attempt::add_compensation). The value is an object
    /// that includes the job's `queue`, and its `payload` as a string.
    Compensation,
    /// [`Attempt::point_of_no_return`](crate::worker::Attempt::point_of_no_return). It is stored before
    /// its body runs, and ends when that succeeds.
    Pivot,
}

impl StepKind {
    /// Returns the name in lower case.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Step => "step",
            Self::Sleep => "sleep",
            Self::Signal => "signal",
            Self::Join => "join",
            Self::Retry => "retry",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
            Self::Compensation => "compensation",
            Self::Pivot => "pivot",
        }
    }

    /// Parses a [name](Self::name), for engines. Unknown names map to [`Self::Step`].
    #[must_use]
    pub fn named(name: &str) -> Self {
        let others = [
            Self::Sleep,
            Self::Signal,
            Self::Join,
            Self::Retry,
            Self::Failed,
            Self::Cancelled,
            Self::Compensation,
            Self::Pivot,
        ];
        let found = others.into_iter().find(|kind| kind.name() == name);
        found.unwrap_or(Self::Step)
    }

    /// Like [`Step::was_unsuccessful`], for a step of this kind that has ended with `value`.
    pub(crate) fn is_unsuccessful(self, value: Option<&[u8]>) -> bool {
        match (self, value) {
            (Self::Failed, _) | (Self::Signal | Self::Join, None) => true,
            // A `join` stores its counts, and a `call` its result.
            (Self::Join, Some(value)) => match payload::decode::<FanIn>(value) {
                Ok(counts) => counts.done < counts.members,
                Err(_) => !matches!(
                    payload::decode::<Result<IgnoredAny, IgnoredAny>>(value),
                    Ok(Ok(_))
                ),
            },
            _ => false,
        }
    }
}

impl fmt::Display for StepKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// A branch of [`Attempt::all`](crate::worker::Attempt::all): the call's number within the attempt, and the branch's
/// position in that call. Both are the same on every replay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct BranchId(pub(crate) usize, pub(crate) usize);

/// An entry in a workflow's history. See [`Store::steps`](crate::Store::steps).
///
/// A plain step is recorded when it completes. A *wait* (a sleep, signal or join) is recorded when
/// it starts. Times are unix seconds.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Step {
    /// The [workflow's id](Job::run_id).
    pub run_id: i64,
    /// Position in the workflow, starting at 1. Only engines and exports also see a
    /// [step 0](crate::engine::Workflows).
    pub number: i64,
    /// The step's name.
    pub name: String,
    /// The kind of step.
    pub kind: StepKind,
    /// For a wait, the latest time at which it ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline: Option<i64>,
    /// When the step completed, or `None` if it is still waiting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<i64>,
    /// The encoded value. `None` for a sleep, or if the awaited signal didn't arrive.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        with = "payload::text::optional"
    )]
    pub value: Option<Vec<u8>>,
    /// The [fan-in](crate::FanIn::id) of a join.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fan_in: Option<i64>,
    /// For an unfinished wait, the job's [claim count](Job::claims) when it last suspended here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspended_by: Option<i64>,
    /// When the job was suspended here. Only meaningful while this step [suspends](Self::suspends)
    /// the job. For a suspension that was stored without a time, engines use the time of the last
    /// completed step, or else the job's creation. For a [retry](StepKind::Retry), it is the value's `since`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspended_at: Option<i64>,
}

impl Step {
    /// Returns `true` if the workflow's job is currently suspended at this step.
    ///
    /// ```
    /// # fn example(job: alkstore::Job, steps: Vec<alkstore::Step>) {
    /// if let Some(wait) = steps.iter().find(|step| step.suspends(&job)) {
    ///     println!("job {} waits for {}", job.id, wait.name);
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn suspends(&self, job: &Job) -> bool {
        matches!(job.state, JobState::Pending | JobState::Waiting)
            && self.suspended_by == Some(job.claims)
    }

    /// Decodes the value, if there is one.
    ///
    /// # Errors
    ///
    /// [`Error::Codec`](crate::Error::Codec) if the bytes are not a `T`.
    ///
    /// ```
    /// # fn example(step: alkstore::Step) -> alkstore::Result<()> {
    /// let cents: Option<u64> = step.value_as()?;
    /// # Ok(()) }
    /// ```
    pub fn value_as<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        self.value.as_deref().map(payload::decode).transpose()
    }

    /// Returns whether a finished step failed or timed out, or any of its children did.
    pub(crate) fn was_unsuccessful(&self) -> bool {
        self.kind.is_unsuccessful(self.value.as_deref())
    }

    /// Returns the branch in which a `try_step` failed for the last time, if it was in one.
    pub(crate) fn failed_branch(&self) -> Option<BranchId> {
        #[derive(Deserialize)]
        struct Marked {
            branch: BranchId,
        }
        let marked = (self.kind == StepKind::Failed).then(|| self.value_as::<Marked>())?;
        Some(marked.ok()??.branch)
    }

    /// Returns the step's size for page limits: the bytes in its value.
    #[must_use]
    pub fn page_bytes(&self) -> usize {
        self.value.as_ref().map_or(0, Vec::len)
    }
}

/// A signal that its workflow hasn't consumed yet. See [`Store::signals`](crate::Store::signals).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Signal {
    /// The [workflow's id](Job::run_id).
    pub run_id: i64,
    /// A positive number that orders the workflow's signals. In an export, a negative number marks
    /// a cancellation request.
    pub number: i64,
    /// The queue that the workflow's job is in.
    pub queue: String,
    /// The signal's name.
    pub name: String,
    /// Unix second at which it was sent.
    pub sent_at: i64,
    /// The encoded value.
    #[serde(with = "payload::text")]
    pub value: Vec<u8>,
}

/// A signal to store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct NewSignal<'a> {
    /// Queue of the job.
    pub queue: &'a str,
    /// The job id or workflow id.
    pub id: i64,
    /// Name of the signal.
    pub name: &'a str,
    /// The encoded value.
    pub value: &'a [u8],
    /// Whether to store the signal even if the job is dead or expired.
    pub reaches_dead: bool,
}

/// A workflow step or wait to store. If it has a value, it is complete. Otherwise the engine
/// determines its state, as described on [`SavedStep`].
///
/// Failed and cancelled steps have three more rules:
///
/// - A [`StepKind::Retry`] stays unfinished although it has a value. Return [`SavedStep::Waits`].
/// - A step with a value replaces the kind and value of an unfinished step with the same number.
///   If that was a `Retry`, it replaces the deadline too, and `changes_job` is `true`.
/// - Storing a [`StepKind::Cancelled`] deletes the workflow's cancellation requests.
///
/// Treat a [`StepKind::Compensation`] or [`StepKind::Pivot`] like this:
///
/// - If the step is new and a cancellation is pending, store nothing and return
///   [`SavedStep::CancelRequested`].
/// - Otherwise store it, and give the job [`NewStep::headers`]. Without a value, it stays unfinished and
///   has no deadline. Return [`SavedStep::Waits`] with any time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct NewStep<'a> {
    /// The claim on the workflow's job.
    pub claim: ClaimId<'a>,
    /// The workflow's id.
    pub run_id: i64,
    /// Position in the workflow. If a step is already stored there, keep its deadline and fan-in,
    /// and also its value if it has completed.
    pub number: i64,
    /// The step's name.
    pub name: &'a str,
    /// The kind of step.
    pub kind: StepKind,
    /// The encoded value.
    pub value: Option<&'a [u8]>,
    /// Seconds from now to the deadline of a wait; the sum saturates.
    pub timeout_s: Option<i64>,
    /// The fan-in of a join.
    pub fan_in: Option<i64>,
    /// Whether the job's row needs updating. `false` if the workflow has already begun, and the job
    /// has one attempt and no error. Always `true` if `error` is set.
    pub changes_job: bool,
    /// For a failed try, the message to add to [`Job::errors`]. Don't add it if the step is already
    /// stored with this value, because the store repeats a save whose reply was lost.
    pub error: Option<&'a str>,
    /// For a compensation or pivot, the job's encoded headers from now on. `None` means that it has none.
    pub headers: Option<&'a str>,
}

/// State of a step after [`Workflows::save_step`](crate::engine::Workflows::save_step).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum SavedStep {
    /// The claim is no longer valid, so nothing was changed.
    ClaimLost,
    /// The step is complete, because it was given a value, a signal with its name has arrived or,
    /// failing that, its deadline has passed. For a signal, the engine deletes the oldest match and
    /// returns its value here.
    Ended(Option<Vec<u8>>),
    /// The join has no live members left, or has reached its deadline. The step stays unfinished
    /// until it is saved again with a value.
    Joined,
    /// The step is still waiting, until this unix second at the latest.
    Waits(i64),
    /// The step is an unfinished wait that was saved without a value, and a
    /// [cancellation is pending](crate::engine::Workflows::request_cancel). This takes precedence over
    /// signals, finished members and the deadline. The step stays unfinished.
    CancelRequested,
}

/// A request for a page of steps or signals, ordered by workflow id and then number.
///
/// The page stops after the entry that brings the values' total size to
/// [`EXPORT_PAGE_BYTES`](crate::engine::EXPORT_PAGE_BYTES) or more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct RunPage {
    /// The workflow id and entry number to start after.
    pub after: (i64, i64),
    /// The highest workflow id to include.
    pub last_run_id: i64,
    /// Maximum number of entries.
    pub limit: i64,
}

impl RunPage {
    /// The first page across all workflows.
    pub(crate) const FIRST: Self = Self {
        after: (i64::MIN, 0),
        last_run_id: i64::MAX,
        limit: 1000,
    };

    /// Returns the first page of a workflow.
    pub(crate) fn of(run_id: i64) -> Self {
        Self {
            after: (run_id, 0),
            last_run_id: run_id,
            ..Self::FIRST
        }
    }
}
