//! Owned copies of writes, for calls that wait.

use crate::engine::{
    ClaimId, ClaimRequest, Completion, JobSettings, NewEvent, NewJob, Outcome, RunAt, Write,
};

/// Owned copy of a [`Write`].
#[derive(Debug)]
pub(super) enum OwnedWrite {
    Insert(OwnedJob),
    Append(OwnedEvent),
    Complete(OwnedCompletion),
    Claim(OwnedRequest),
}

#[derive(Debug)]
pub(super) struct OwnedJob {
    queue: String,
    payload: Vec<u8>,
    run_at: RunAt,
    priority: i64,
    expires: Option<i64>,
    settings: JobSettings,
    headers: Option<String>,
}

#[derive(Debug)]
pub(super) struct OwnedEvent {
    stream: String,
    key: Option<String>,
    payload: Vec<u8>,
    headers: Option<String>,
}

#[derive(Debug)]
pub(super) struct OwnedCompletion {
    queue: String,
    id: i64,
    claims: i64,
    outcome: OwnedOutcome,
    unique: bool,
}

#[derive(Debug)]
enum OwnedOutcome {
    Done,
    Retry { delay: i64, error: String },
    Release { delay: i64 },
    Dead { error: String },
}

#[derive(Debug)]
pub(super) struct OwnedRequest {
    queue: String,
    worker: String,
    limit: i64,
}

impl From<Write<'_>> for OwnedWrite {
    fn from(write: Write<'_>) -> Self {
        match write {
            Write::Insert(job) => Self::Insert(OwnedJob {
                queue: job.queue.to_owned(),
                payload: job.payload.to_vec(),
                run_at: job.run_at,
                priority: job.priority,
                expires: job.expires,
                settings: job.settings,
                headers: job.headers.map(str::to_owned),
            }),
            Write::Append(event) => Self::Append(OwnedEvent {
                stream: event.stream.to_owned(),
                key: event.key.map(str::to_owned),
                payload: event.payload.to_vec(),
                headers: event.headers.map(str::to_owned),
            }),
            Write::Complete(completion) => Self::Complete(OwnedCompletion {
                queue: completion.claim.queue.to_owned(),
                id: completion.claim.id,
                claims: completion.claim.claims,
                outcome: match completion.outcome {
                    Outcome::Done => OwnedOutcome::Done,
                    Outcome::Retry { delay, error } => OwnedOutcome::Retry {
                        delay,
                        error: error.to_owned(),
                    },
                    Outcome::Release { delay } => OwnedOutcome::Release { delay },
                    Outcome::Dead { error } => OwnedOutcome::Dead {
                        error: error.to_owned(),
                    },
                },
                unique: completion.unique,
            }),
            Write::Claim(request) => Self::Claim(OwnedRequest {
                queue: request.queue.to_owned(),
                worker: request.worker.to_owned(),
                limit: request.limit,
            }),
        }
    }
}

impl OwnedWrite {
    /// Returns the write with borrowed parts.
    pub(super) fn borrow(&self) -> Write<'_> {
        match self {
            Self::Insert(job) => Write::Insert(NewJob {
                queue: &job.queue,
                payload: &job.payload,
                run_at: job.run_at,
                priority: job.priority,
                expires: job.expires,
                settings: job.settings,
                headers: job.headers.as_deref(),
            }),
            Self::Append(event) => Write::Append(NewEvent {
                stream: &event.stream,
                key: event.key.as_deref(),
                payload: &event.payload,
                headers: event.headers.as_deref(),
            }),
            Self::Complete(completion) => Write::Complete(Completion {
                claim: ClaimId {
                    queue: &completion.queue,
                    id: completion.id,
                    claims: completion.claims,
                },
                outcome: match &completion.outcome {
                    OwnedOutcome::Done => Outcome::Done,
                    OwnedOutcome::Retry { delay, error } => Outcome::Retry {
                        delay: *delay,
                        error,
                    },
                    OwnedOutcome::Release { delay } => Outcome::Release { delay: *delay },
                    OwnedOutcome::Dead { error } => Outcome::Dead { error },
                },
                unique: completion.unique,
            }),
            Self::Claim(request) => Write::Claim(ClaimRequest {
                queue: &request.queue,
                worker: &request.worker,
                limit: request.limit,
            }),
        }
    }
}
