//! Results of operations, in a form that is equal for both engines.

use alkstore::engine::ScheduleSnapshot;
use alkstore::{EnqueueOutcome, Error, Job, RunNowOutcome, Schedule, StreamEvent, Swept};

/// The result of an operation. Instead of ids and tokens it has their positions in the order in
/// which they were created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Observation {
    /// The operation returns nothing, or had no object.
    Nothing,
    /// A `bool`.
    Flag(bool),
    /// A number.
    Count(i64),
    /// The positions of enqueued jobs.
    Enqueued(Vec<i64>),
    /// The position of the job that has a key.
    Unique(i64, EnqueueOutcome),
    /// A job, if it exists.
    Job(Option<Box<Job>>),
    /// Claimed jobs.
    Claimed(Vec<Job>),
    /// The result of `run_now`.
    RunNow(RunNowOutcome),
    /// The result of a sweep.
    Swept(Swept),
    /// The offsets of published events.
    Offsets(Vec<i64>),
    /// Events.
    Events(Vec<StreamEvent>),
    /// The position of the token of an acquired lock.
    Locked(Option<usize>),
    /// A registered schedule.
    Schedule(Schedule),
    /// A snapshot of the schedules.
    ScheduleSnapshot(ScheduleSnapshot),
    /// Several results.
    All(Vec<Observation>),
    /// The variant of an error.
    Failed(&'static str),
}

impl Observation {
    /// Returns the observation of a call, or that of its error.
    pub(super) fn of(result: alkstore::Result<Self>) -> Self {
        result.unwrap_or_else(|error| Self::Failed(variant(&error)))
    }

    /// Returns the first results that differ.
    pub(super) fn difference<'s>(
        expected: &'s Self,
        actual: &'s Self,
    ) -> Option<(&'s Self, &'s Self)> {
        if expected == actual {
            return None;
        }
        if let (Self::All(all_expected), Self::All(all_actual)) = (expected, actual)
            && all_expected.len() == all_actual.len()
        {
            let mut pairs = std::iter::zip(all_expected, all_actual);
            return pairs.find_map(|(expected, actual)| Self::difference(expected, actual));
        }
        Some((expected, actual))
    }
}

/// Returns the variant of an error. Its text may differ between engines.
fn variant(error: &Error) -> &'static str {
    match error {
        Error::PayloadTooLarge { .. } => "PayloadTooLarge",
        Error::ReservedName { .. } => "ReservedName",
        Error::InvalidName { .. } => "InvalidName",
        Error::InvalidSpec { .. } => "InvalidSpec",
        Error::InvalidArgument { argument, .. } => argument,
        Error::LeadershipLost => "LeadershipLost",
        Error::Closed => "Closed",
        Error::Codec(_) => "Codec",
        Error::Database(_) => "Database",
        _ => "another error",
    }
}
