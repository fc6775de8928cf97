//! Fan-ins: the values that the library and an engine exchange, see [`Queues::has_fan_ins`](super::Queues::has_fan_ins).

use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Enqueue;
use crate::error::{Error, Result};
use crate::payload;

/// Jobs to enqueue, and the job that follows their ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct NewFanIn<'a> {
    /// The follow-up. It waits unless the fan-in is new and has no members.
    pub follow_up: Enqueue<'a>,
    /// The queue of the members.
    pub member_queue: &'a str,
    /// The members.
    pub members: &'a [Enqueue<'a>],
    /// The fan-in whose dead follow-up this transaction has taken. The new one takes its place, and there are no new members.
    pub requeued: Option<i64>,
    /// The run that joins the members. No follow-up is enqueued then: the fan-in only gets an id as if it were, and its queue.
    pub run_id: Option<i64>,
}

/// A fan-in with the numbers of its members, see [`JobBuilder::then`](crate::JobBuilder::then).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FanIn {
    /// Id of the fan-in: that which its follow-up had when it was sent.
    pub id: i64,
    /// Id of the follow-up. A requeue changes it.
    pub job: i64,
    /// Queue of the follow-up.
    pub queue: String,
    /// Queue of the members.
    pub member_queue: String,
    /// Number of all members.
    pub members: i64,
    /// Number of those that are done.
    pub done: i64,
    /// Number of those that have died, other than by their expiry.
    pub dead: i64,
    /// Number of those that have expired.
    pub expired: i64,
    /// Number of those that were cancelled.
    pub cancelled: i64,
    /// The run that [joins](crate::worker::Attempt::join) the members. It takes the place of the follow-up, so no job has the id
    /// [`FanIn::job`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_id: Option<i64>,
}

impl FanIn {
    /// Returns the number of members that have ended, in any way.
    ///
    /// ```
    /// # fn example(import: alkstore::FanIn) {
    /// println!("{} of {} rows", import.ended(), import.members);
    /// # }
    /// ```
    #[must_use]
    pub fn ended(&self) -> i64 {
        self.done + self.dead + self.expired + self.cancelled
    }

    /// Returns `true` if all members have ended.
    ///
    /// ```
    /// # fn example(import: alkstore::FanIn) {
    /// let has_failed = import.is_over() && import.done < import.members;
    /// # }
    /// ```
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.ended() >= self.members
    }
}

/// The way in which a member has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum MemberEnd {
    /// It was acked.
    Done,
    /// It has failed for good, or its last lease has lapsed.
    Dead,
    /// It has died of its expiry.
    Expired,
    /// It was cancelled.
    Cancelled,
}

impl MemberEnd {
    /// Returns the name in lower case.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Dead => "dead",
            Self::Expired => "expired",
            Self::Cancelled => "cancelled",
        }
    }

    /// Returns the end with this [name](Self::name), for engines. An unknown one counts as a death.
    #[must_use]
    pub fn named(name: &str) -> Self {
        let others = [Self::Done, Self::Expired, Self::Cancelled];
        let found = others.into_iter().find(|end| end.name() == name);
        found.unwrap_or(Self::Dead)
    }
}

impl fmt::Display for MemberEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// A member that has ended, see [`Store::ended_members`](crate::Store::ended_members).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EndedMember {
    /// Id of its fan-in.
    pub fan_in: i64,
    /// Id of the job.
    pub id: i64,
    /// Its end.
    pub end: MemberEnd,
    /// The last error of a member that has died or expired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The encoded result of a member that is done, if its handler has set one.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        with = "payload::text::optional"
    )]
    pub output: Option<Vec<u8>>,
    /// The encoded payload of a member that is not done.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        with = "payload::text::optional"
    )]
    pub payload: Option<Vec<u8>>,
}

impl EndedMember {
    /// Creates an entry without error, output and payload, for engines and tests.
    #[must_use]
    pub fn new(fan_in: i64, id: i64, end: MemberEnd) -> Self {
        Self {
            fan_in,
            id,
            end,
            error: None,
            output: None,
            payload: None,
        }
    }

    /// Decodes the result, if there is one.
    ///
    /// # Errors
    ///
    /// [`Error::Codec`] if the bytes are not a `T`.
    ///
    /// ```
    /// # fn example(member: alkstore::EndedMember) -> alkstore::Result<()> {
    /// let cents = member.output_as::<u64>()?.unwrap_or(0);
    /// # Ok(()) }
    /// ```
    pub fn output_as<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        self.output.as_deref().map(payload::decode).transpose()
    }

    /// Decodes the payload of a member that is not done.
    ///
    /// # Errors
    ///
    /// [`Error::Codec`] if the bytes are not a `T`.
    ///
    /// ```
    /// # fn example(member: alkstore::EndedMember) -> alkstore::Result<()> {
    /// if let Some(line) = member.payload_as::<String>()? {
    ///     println!("{line} is {}", member.end);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn payload_as<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        self.payload.as_deref().map(payload::decode).transpose()
    }

    /// Returns the number of bytes that it counts in a page: those of its output, payload and error.
    #[must_use]
    pub fn page_bytes(&self) -> usize {
        [&self.output, &self.payload]
            .into_iter()
            .flatten()
            .map(Vec::len)
            .sum::<usize>()
            + self.error.as_ref().map_or(0, String::len)
    }
}

pub(crate) fn lacks_fan_ins() -> Error {
    Error::database(
        "sending a fan-in failed",
        "the engine lacks them, see `Queues::has_fan_ins`",
    )
}
