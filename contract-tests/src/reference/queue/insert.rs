//! New jobs.

use alkstore::engine::{Enqueue, JobSettings, NewGroup, NewJob, RunAt, Topic};
use alkstore::{Headers, Job, JobState};

use crate::reference::Fault;
use crate::reference::database::Work;
use crate::reference::rules::{Rules, without_wide_characters};
use crate::support::job_of;

/// Returns the text for [`NewJob::headers`]: the group of a job, and its headers.
pub(in crate::reference) fn packed_headers(job: &Enqueue<'_>) -> Option<String> {
    let headers = job.headers.map(str::to_owned);
    let Some(mut group) = job.group.map(NewGroup::new) else {
        return headers;
    };
    group.place = job.requeued_to;
    Some(group.before(headers))
}

/// Converts a job, with its [`packed_headers`].
pub(in crate::reference) fn as_new_job<'a>(
    job: &Enqueue<'a>,
    headers: Option<&'a str>,
) -> NewJob<'a> {
    NewJob {
        queue: job.queue,
        payload: job.payload,
        run_at: job.run_at,
        priority: job.priority,
        expires: job.expires,
        settings: job.settings,
        headers,
    }
}

impl Work<'_> {
    pub(in crate::reference) fn insert_jobs(&mut self, jobs: &[NewJob<'_>]) -> Vec<i64> {
        let mut ids: Vec<_> = jobs.iter().map(|job| self.insert_job(job)).collect();
        if self.rules.breaks(Fault::EnqueueBatchReversed) {
            ids.reverse();
        }
        ids
    }

    pub(super) fn insert_job(&mut self, new: &NewJob<'_>) -> i64 {
        let id = 1 + match self.rules.fault {
            Some(Fault::IdsReused) => self.state.jobs.keys().next_back().copied().unwrap_or(0),
            _ => self.state.last_job,
        };
        let id = self.rules.narrowed(Fault::IdsNarrowed, id);
        self.state.last_job = id;
        self.state.jobs.insert(id, self.rules.new_job(id, new));
        if !self.rules.breaks(Fault::EnqueueWakesNobody) {
            self.wakes.add(Topic::queue(new.queue));
        }
        id
    }
}

impl Rules {
    pub(super) fn new_job(self, id: i64, new: &NewJob<'_>) -> Job {
        let settings = self.settings(new.settings);
        let (group, headers) = new.group_and_headers();
        job_of! {
            id,
            queue: new.queue.into(),
            state: group.map_or(JobState::Pending, |_| JobState::Waiting),
            group: group.map(|group| group.name.into()),
            place: group.and_then(|group| group.place),
            payload: self.payload(new.payload),
            priority: match self.fault {
                Some(Fault::PriorityNarrowed) => {
                    new.priority.clamp(i32::MIN.into(), i32::MAX.into())
                }
                _ => new.priority,
            },
            run_at: match (self.fault, new.run_at) {
                (Some(Fault::DelayAbsolute), RunAt::After(delay)) => delay,
                (Some(Fault::DelayIgnored), RunAt::After(_)) => self.now,
                (Some(Fault::RunAtNotBeforeNow), RunAt::At(run_at)) => run_at.max(self.now),
                (_, RunAt::After(delay)) => self.after(delay),
                (_, ready) => ready.resolve(self.now),
            },
            claims: 0,
            attempts: 0,
            max_attempts: settings.max_attempts,
            worker_id: None,
            claimed_at: None,
            claim_expires_at: None,
            created_at: if self.breaks(Fault::CreatedAtForgotten) {
                0
            } else {
                self.now
            },
            expires_at: new.expires.map(|expires| match self.fault {
                Some(Fault::ExpiresAbsolute) => expires,
                _ => self.after(expires),
            }),
            visibility_timeout_s: settings.visibility_timeout_s,
            backoff_base_s: settings.backoff_base_s,
            backoff_max_s: match self.fault {
                Some(Fault::BackoffMaxForgotten) => None,
                _ => settings.backoff_max_s,
            },
            headers: match self.fault {
                Some(Fault::HeadersLost) => Headers::new(),
                Some(Fault::HeadersLoseWideCharacters) => {
                    Headers::decode(headers.map(without_wide_characters).as_deref())
                }
                _ => Headers::decode(headers),
            },
            dead_letter_retention_s: settings.dead_letter_retention_s,
            last_error: None,
            died_at: None,
        }
    }

    fn settings(self, settings: JobSettings) -> JobSettings {
        match self.fault {
            Some(Fault::VisibilityForgotten) => JobSettings {
                visibility_timeout_s: 300,
                ..settings
            },
            Some(Fault::MaxAttemptsForgotten) => JobSettings {
                max_attempts: 3,
                ..settings
            },
            Some(Fault::BackoffForgotten) => JobSettings {
                backoff_base_s: 5,
                ..settings
            },
            Some(Fault::RetentionForgotten) => JobSettings {
                dead_letter_retention_s: None,
                ..settings
            },
            _ => settings,
        }
    }
}
