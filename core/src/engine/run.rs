//! Runs: the values that the library and an engine exchange, see [`Queues::has_runs`](super::Queues::has_runs).

use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{ClaimId, Job, JobState};
use crate::error::{Error, Result};
use crate::payload;

/// The call that a [`Step`] remembers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum StepKind {
    /// [`Attempt::step`](crate::worker::Attempt::step) or [`Attempt::step_tx`](crate::worker::Attempt::step_tx).
    #[default]
    Step,
    /// [`Attempt::sleep`](crate::worker::Attempt::sleep).
    Sleep,
    /// [`Attempt::signal`](crate::worker::Attempt::signal).
    Signal,
    /// [`Attempt::join`](crate::worker::Attempt::join).
    Join,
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
        }
    }

    /// Returns the kind with this [name](Self::name), for engines. An unknown one counts as a plain step.
    #[must_use]
    pub fn named(name: &str) -> Self {
        let waits = [Self::Sleep, Self::Signal, Self::Join];
        let found = waits.into_iter().find(|kind| kind.name() == name);
        found.unwrap_or(Self::Step)
    }
}

impl fmt::Display for StepKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// A step that has ended, or a wait that has begun, see [`Store::steps`](crate::Store::steps). Times are unix seconds.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Step {
    /// Id of its [run](Job::run_id).
    pub run_id: i64,
    /// Position in the run, from 1.
    pub number: i64,
    /// Its name.
    pub name: String,
    /// Its kind.
    pub kind: StepKind,
    /// Time at which a wait ends at the latest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline: Option<i64>,
    /// Time of its end; `None` while a wait is open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<i64>,
    /// The encoded value. A sleep has none, and neither has a wait for a signal that did not come.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        with = "payload::text::optional"
    )]
    pub value: Option<Vec<u8>>,
    /// The [fan-in](crate::FanIn::id) of a join.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fan_in: Option<i64>,
    /// Number of the job's [claim](Job::claims) that has last ended at this open wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspended_by: Option<i64>,
}

impl Step {
    /// Returns `true` if the run's job is suspended until the end of this wait.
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
        job.state == JobState::Pending && self.suspended_by == Some(job.claims)
    }

    /// Decodes the value, if there is one.
    ///
    /// # Errors
    ///
    /// [`Error::Codec`] if the bytes are not a `T`.
    ///
    /// ```
    /// # fn example(step: alkstore::Step) -> alkstore::Result<()> {
    /// let cents: Option<u64> = step.value_as()?;
    /// # Ok(()) }
    /// ```
    pub fn value_as<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        self.value.as_deref().map(payload::decode).transpose()
    }

    /// Returns the number of bytes that it counts in a page: those of its value.
    #[must_use]
    pub fn page_bytes(&self) -> usize {
        self.value.as_ref().map_or(0, Vec::len)
    }
}

/// A signal that no wait has consumed yet, see [`Store::signals`](crate::Store::signals).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Signal {
    /// Id of its [run](Job::run_id).
    pub run_id: i64,
    /// A positive number that orders the signals of the run.
    pub number: i64,
    /// Queue of the run's job.
    pub queue: String,
    /// Its name.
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
    /// Id of the job, or of its run.
    pub id: i64,
    /// Name of the signal.
    pub name: &'a str,
    /// The encoded value.
    pub value: &'a [u8],
}

/// A step or a wait to store. With a value it ends. Otherwise the engine decides about it, see [`SavedStep`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct NewStep<'a> {
    /// The claim of the run's job.
    pub claim: ClaimId<'a>,
    /// Id of the run.
    pub run_id: i64,
    /// Its position. A step that is stored there keeps its deadline and its fan-in, and if it has ended, its value.
    pub number: i64,
    /// Its name.
    pub name: &'a str,
    /// Its kind.
    pub kind: StepKind,
    /// The encoded value.
    pub value: Option<&'a [u8]>,
    /// Seconds from now to the deadline of a wait; the sum saturates.
    pub timeout_s: Option<i64>,
    /// The fan-in of a join.
    pub fan_in: Option<i64>,
    /// `false` if the job needs no change: it has begun, has one attempt and no error.
    pub changes_job: bool,
}

/// State of a step after [`Queues::save_step`](super::Queues::save_step).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum SavedStep {
    /// The claim does not hold, and nothing has changed.
    ClaimLost,
    /// It has ended: by the value that it was given, by the oldest signal of its name, which is deleted and returned here, or
    /// failing that by its deadline.
    Ended(Option<Vec<u8>>),
    /// A join has no live member, or has reached its deadline. It stays open until it is saved with a value.
    Joined,
    /// The wait goes on until this unix second at the latest.
    Waits(i64),
}

/// A page of steps or of signals, ascending by run and number. It ends with the entry at which the values reach
/// [`EXPORT_PAGE_BYTES`](super::EXPORT_PAGE_BYTES).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct RunPage {
    /// The run and the number after which it begins.
    pub after: (i64, i64),
    /// The greatest id of a run.
    pub last_run_id: i64,
    /// Maximum number of entries.
    pub limit: i64,
}

impl RunPage {
    /// The first page of all runs.
    pub(crate) const FIRST: Self = Self {
        after: (i64::MIN, 0),
        last_run_id: i64::MAX,
        limit: 1000,
    };

    /// Returns the first page of a job's run.
    pub(crate) fn of(job: &Job) -> Self {
        let run_id = job.run_or_own_id();
        Self {
            after: (run_id, 0),
            last_run_id: run_id,
            ..Self::FIRST
        }
    }
}

pub(crate) fn lacks_runs() -> Error {
    Error::database(
        "storing a step or a signal failed",
        "the engine lacks them, see `Queues::has_runs`",
    )
}
