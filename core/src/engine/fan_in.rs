//! The engine trait and the types for fan-ins.

use std::fmt;

use std::future::Future;

use alkstore_macros::facade;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Backend, Enqueue, Scope};
use crate::error::{Error, Result};
use crate::payload;

/// Fan-ins, in which a *follow-up* job waits for a set of *member* jobs to finish.
///
/// This feature is optional. An engine without it has an empty `impl`. To support it, implement
/// every method.
///
/// When a job with [`Job::member_of`](super::Job::member_of) finishes, store an [`EndedMember`] in the same commit,
/// including the output if the job was acked. The last member's commit must wake the follow-up's
/// queue. The follow-up stops [waiting](super::JobState::Waiting) either in that commit or at the
/// next claim.
///
/// A fan-in is readable while its follow-up is live or dead. After that, delete its rows once no
/// member is live.
#[facade]
pub trait FanIns: Backend {
    /// Returns `true` if the engine implements this trait.
    ///
    /// The default returns `false`.
    fn has_fan_ins(&self) -> bool {
        false
    }

    /// Atomically enqueues a follow-up and its members, and wakes their queues. Returns the
    /// follow-up's id, then the members' ids.
    ///
    /// The default returns an error.
    fn enqueue_fan_in(
        &self,
        scope: Scope<'_, Self::Conn>,
        fan_in: &NewFanIn<'_>,
    ) -> impl Future<Output = Result<Vec<i64>>> + Send {
        let _ = (scope, fan_in);
        async { Err(lacks_fan_ins()) }
    }

    /// Looks up a fan-in by [`FanIn::id`] or [`FanIn::job`]. It exists while it has a live member,
    /// a live or dead follow-up, or a workflow.
    ///
    /// The default returns `None`.
    fn find_fan_in(
        &self,
        scope: Scope<'_, Self::Conn>,
        id: i64,
    ) -> impl Future<Output = Result<Option<FanIn>>> + Send {
        let _ = (scope, id);
        async { Ok(None) }
    }

    /// Returns up to `limit` fan-ins with ids greater than `after`, ascending.
    ///
    /// The default returns an empty list.
    fn list_fan_ins(
        &self,
        after: i64,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<FanIn>>> + Send {
        let _ = (after, limit);
        async { Ok(Vec::new()) }
    }

    /// Returns up to `limit` of a fan-in's finished members with ids greater than `after`, in
    /// ascending order. `id` has the same meaning as in [`FanIns::find_fan_in`].
    ///
    /// The default returns an empty list.
    ///
    /// Stop after the member that brings the total [size](EndedMember::page_bytes) to
    /// [`EXPORT_PAGE_BYTES`](super::EXPORT_PAGE_BYTES) or more.
    fn list_ended_members(
        &self,
        scope: Scope<'_, Self::Conn>,
        id: i64,
        after: i64,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<EndedMember>>> + Send {
        let _ = (scope, id, after, limit);
        async { Ok(Vec::new()) }
    }

    /// Cancels the live members of a fan-in, and returns their ids.
    ///
    /// The default returns an error.
    fn cancel_members(
        &self,
        scope: Scope<'_, Self::Conn>,
        fan_in: &FanIn,
    ) -> impl Future<Output = Result<Vec<i64>>> + Send {
        let _ = (scope, fan_in);
        async { Err(lacks_fan_ins()) }
    }
}

/// A fan-in to enqueue: the member jobs, and a follow-up job that runs once they have all finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct NewFanIn<'a> {
    /// The follow-up. It starts in the waiting state, unless the fan-in is new and has no members.
    pub follow_up: Enqueue<'a>,
    /// The queue of the members.
    pub member_queue: &'a str,
    /// The members.
    pub members: &'a [Enqueue<'a>],
    /// When requeueing a dead follow-up, the id of the existing fan-in. `follow_up` replaces the
    /// dead job that this transaction removed, and `members` is empty.
    pub requeued: Option<i64>,
    /// The workflow that joins the members, if any. In that case, allocate an id for the follow-up
    /// and record its queue, but don't enqueue it.
    pub run_id: Option<i64>,
}

/// A fan-in's progress. See [`JobBuilder::then`](crate::JobBuilder::then).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FanIn {
    /// The fan-in's id, which is its follow-up's original job id.
    pub id: i64,
    /// Id of the follow-up. A requeue changes it.
    pub job: i64,
    /// Queue of the follow-up.
    pub queue: String,
    /// Queue of the members.
    pub member_queue: String,
    /// Total number of members.
    pub members: i64,
    /// Number of members that succeeded.
    pub done: i64,
    /// Number of members that died, excluding those that expired.
    pub dead: i64,
    /// Number of members that expired.
    pub expired: i64,
    /// Number of members that were cancelled.
    pub cancelled: i64,
    /// The workflow that [joins](crate::worker::Attempt::join) the members, if any. Such a fan-in
    /// has no follow-up, so [`FanIn::job`] doesn't refer to a real job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_id: Option<i64>,
}

impl FanIn {
    /// Returns the number of members that have finished, successfully or not.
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

    /// Returns `true` if all members have finished.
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

/// The final state of a fan-in member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum MemberEnd {
    /// The job succeeded.
    Done,
    /// The job failed permanently, or its lease expired on the last attempt.
    Dead,
    /// The job expired.
    Expired,
    /// The job was cancelled.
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

    /// Parses a [name](Self::name), for engines. Unknown names map to [`Self::Dead`].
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

/// A finished member of a fan-in. See [`Store::ended_members`](crate::Store::ended_members).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EndedMember {
    /// Id of its fan-in.
    pub fan_in: i64,
    /// Id of the job.
    pub id: i64,
    /// How the job finished.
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
    /// The encoded payload, if the member didn't succeed.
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

    /// Decodes the payload, which is only kept if the member didn't succeed.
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

    /// Returns the member's size for page limits: the bytes in its output, payload and error.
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
    Error::unsupported(
        "sending a fan-in failed",
        "the engine lacks fan-ins, see `FanIns::has_fan_ins`",
    )
}
