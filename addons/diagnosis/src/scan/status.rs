//! The one state in which the tools count a job. A `JobState` is coarser: a pending job may be ready, delayed,
//! retrying or suspended.

use alkstore::{Job, JobState};

use super::List;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    Ready,
    Processing,
    /// Its lease has expired.
    Lapsed,
    /// It is due, but waits for its group or for the members of its fan-in.
    Waiting,
    /// It is backing off after a failed attempt or try.
    Retrying,
    /// It sleeps, polls, or waits for a signal or its children.
    Suspended,
    Delayed,
    /// It is past its expiry, but no worker has marked it as dead yet.
    Expired,
    Dead,
    Done,
    Cancelled,
}

impl Status {
    /// In the order in which they are shown.
    pub const ALL: [Self; 11] = [
        Self::Ready,
        Self::Processing,
        Self::Lapsed,
        Self::Waiting,
        Self::Retrying,
        Self::Suspended,
        Self::Delayed,
        Self::Expired,
        Self::Dead,
        Self::Done,
        Self::Cancelled,
    ];

    pub(super) fn of(job: &Job, has_wait: bool, is_failing: bool, now: i64) -> Self {
        match job.state {
            JobState::Dead => Self::Dead,
            JobState::Done => Self::Done,
            JobState::Cancelled => Self::Cancelled,
            JobState::Processing if job.claim_expires_at.is_some_and(|at| at < now) => Self::Lapsed,
            JobState::Processing => Self::Processing,
            JobState::Waiting if job.run_at <= now => Self::Waiting,
            JobState::Pending if job.expires_at.is_some_and(|at| at <= now) => Self::Expired,
            _ if job.run_at <= now => Self::Ready,
            _ if is_failing => Self::Retrying,
            _ if has_wait => Self::Suspended,
            _ => Self::Delayed,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Processing => "processing",
            Self::Lapsed => "lapsed",
            Self::Waiting => "waiting",
            Self::Retrying => "retrying",
            Self::Suspended => "suspended",
            Self::Delayed => "delayed",
            Self::Expired => "expired",
            Self::Dead => "dead",
            Self::Done => "done",
            Self::Cancelled => "cancelled",
        }
    }

    pub fn is_live(self) -> bool {
        !matches!(self, Self::Dead | Self::Done | Self::Cancelled)
    }

    /// Returns whether such a job's `run_at` is in the future.
    pub fn is_ahead(self) -> bool {
        matches!(self, Self::Retrying | Self::Suspended | Self::Delayed)
    }

    /// Returns the lists that can hold such jobs.
    pub fn lists(self) -> &'static [List] {
        match self {
            Self::Ready => &[List::READY, List::OPENED, List::DELAYED, List::EXPIRING],
            Self::Processing | Self::Lapsed => &[List::PROCESSING],
            Self::Waiting => &[List::WAITING],
            Self::Retrying | Self::Suspended | Self::Delayed => List::NOT_DUE,
            Self::Expired => &[List::OPENED, List::EXPIRING],
            Self::Dead => &[List::DEAD],
            Self::Done => &[List::DONE],
            Self::Cancelled => &[List::CANCELLED],
        }
    }
}
