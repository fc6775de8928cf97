//! New jobs.

use alkstore::engine::{Enqueue, JobSettings, RunAt, Topic};
use alkstore::{Headers, Job, JobState};

use crate::reference::Fault;
use crate::reference::database::Work;
use crate::reference::rules::{Rules, without_wide_characters};
use crate::support::job_of;

impl Work<'_> {
    pub(in crate::reference) fn insert_jobs(&mut self, jobs: &[Enqueue<'_>]) -> Vec<i64> {
        let mut ids: Vec<_> = jobs.iter().map(|job| self.insert_job(job)).collect();
        if self.rules.breaks(Fault::EnqueueBatchReversed) {
            ids.reverse();
        }
        ids
    }

    pub(super) fn insert_job(&mut self, new: &Enqueue<'_>) -> i64 {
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
    pub(super) fn new_job(self, id: i64, new: &Enqueue<'_>) -> Job {
        let settings = self.settings(new.settings);
        job_of! {
            id,
            queue: new.queue.into(),
            state: new.group.map_or(JobState::Pending, |_| JobState::Waiting),
            group: new.group.map(str::to_owned),
            place: new.group.and(new.requeued_to),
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
                    Headers::decode(new.headers.map(without_wide_characters).as_deref())
                }
                _ => Headers::decode(new.headers),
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
