//! Unique jobs: at most one live job for each key of a queue.

use alkstore::engine::{EXPIRED, KeyInfo, KeyedEnqueue, Topic};
use alkstore::{EnqueueOutcome, Enqueued, Headers, Job, JobState, OnConflict};

use super::{Fault, Work};

/// A key that a job has, or had until lately.
#[derive(Debug, Clone)]
pub(in crate::reference) struct TakenKey {
    job: i64,
    unique_for_s: i64,
    /// Time from which the key is free; `None` while its job is live.
    free_at: Option<i64>,
    /// The run that follows the end of the job.
    next_run: Option<(Job, i64)>,
}

impl TakenKey {
    pub(in crate::reference) fn info(&self, queue: &str, key: &str) -> KeyInfo {
        let mut info = KeyInfo::default();
        (info.queue, info.key) = (queue.into(), key.into());
        info.job = self.job;
        info.free_at = self.free_at;
        let next_run = self.next_run.clone();
        info.unique_for_s = next_run
            .as_ref()
            .map_or(self.unique_for_s, |(_, time)| *time);
        info.next_run = next_run.map(|(job, _)| job);
        info
    }
}

impl From<&KeyInfo> for TakenKey {
    fn from(info: &KeyInfo) -> Self {
        Self {
            job: info.job,
            unique_for_s: info.unique_for_s,
            free_at: info.free_at,
            next_run: info.next_run.clone().map(|job| (job, info.unique_for_s)),
        }
    }
}

impl Work<'_> {
    pub(in crate::reference) fn find_unique(&self, queue: &str, key: &str) -> Option<i64> {
        let any_queue = self.rules.breaks(Fault::FindUniqueCrossesQueues);
        let mut live = self
            .state
            .keys
            .iter()
            .filter(|(_, taken)| taken.free_at.is_none());
        let found = live.find(|(name, _)| (any_queue || name.0 == queue) && name.1 == key);
        found.map(|(_, taken)| taken.job)
    }

    /// Frees a key that a job takes after its end.
    pub(in crate::reference) fn free_ended_key(&mut self, name: &(String, String), job: i64) {
        let key = self.state.keys.get(name);
        let is_own =
            |key: &TakenKey| key.job == job || self.rules.breaks(Fault::TakeDeadFreesLaterKey);
        if key.is_some_and(|key| key.free_at.is_some() && is_own(key)) {
            self.state.keys.remove(name);
        }
    }

    pub(super) fn enqueue_keyed(&mut self, keyed: &KeyedEnqueue<'_>) -> Enqueued {
        let rules = self.rules;
        let mut new = *keyed;
        match rules.fault {
            Some(Fault::UniqueJobLosesGroup) => new.job.group = None,
            Some(Fault::DebounceNeverEnds | Fault::DebounceDropped) => new.longest_s = None,
            _ => {}
        }
        let new = &new;
        let key = match rules.fault {
            Some(Fault::UniqueKeysTrimmed) => new.key.trim_end(),
            _ => new.key,
        };
        let name = (new.job.queue.to_owned(), key.to_owned());
        self.use_stale_rows(
            Fault::KeyIsNotLocked,
            |state| &mut state.keys,
            |key, _| *key == name,
        );
        if new.on_conflict == OnConflict::RunAgain {
            self.use_stale_rows(
                Fault::RerunIsNotLocked,
                |state| &mut state.keys,
                |key, _| *key == name,
            );
        }
        self.end_if_expired(&name);
        // The run that follows may have expired, too.
        self.end_if_expired(&name);
        let free_at = |key: &TakenKey| key.free_at.is_none_or(|free_at| free_at > rules.now);
        let taken = self.state.keys.get(&name).filter(|key| free_at(key));
        let Some(taken) = taken.filter(|_| !rules.breaks(Fault::UniqueKeysIgnored)) else {
            return self.insert_with_key(name, new);
        };
        let (id, is_live) = (taken.job, taken.free_at.is_none());
        let state = match self.state.begun.contains(&id) {
            true => Some(JobState::Processing),
            false => self.state.jobs.get(&id).map(|job| job.state),
        };
        let outcome = match (new.on_conflict, state) {
            (OnConflict::Keep, _) => EnqueueOutcome::Kept,
            _ if !is_live => EnqueueOutcome::Kept,
            (_, Some(JobState::Pending | JobState::Waiting)) => {
                self.replace(id, &name, new);
                EnqueueOutcome::Replaced
            }
            (OnConflict::Replace, _) => EnqueueOutcome::Kept,
            (OnConflict::RunAgain, _) => {
                let mut job = self.rules.new_job(0, &new.job);
                job.place = job.group.as_ref().map(|_| self.state.last_job);
                if let Some((first, _)) = &taken.next_run {
                    debounce(&mut job, first, new.longest_s);
                }
                match rules.fault {
                    Some(Fault::RerunLosesHeaders) => job.headers = Headers::new(),
                    Some(Fault::RerunPayloadTruncated) => job.payload.truncate(65_535),
                    _ => {}
                }
                let next = (job, new.unique_for_s);
                if let Some(taken) = self.state.keys.get_mut(&name)
                    && !rules.breaks(Fault::NextRunLost)
                    // The ack has deleted the row that this would update.
                    && !(rules.breaks(Fault::RerunIsNotLocked) && state.is_none())
                {
                    taken.next_run = Some(next);
                }
                EnqueueOutcome::WillRunAgain
            }
        };
        Enqueued::new(id, outcome)
    }

    fn insert_with_key(&mut self, name: (String, String), new: &KeyedEnqueue<'_>) -> Enqueued {
        let id = self.insert_job(&new.job);
        self.take_key(name, id, new.unique_for_s);
        Enqueued::new(id, EnqueueOutcome::New)
    }

    fn take_key(&mut self, name: (String, String), id: i64, unique_for_s: i64) {
        if let Some(job) = self.state.jobs.get_mut(&id) {
            job.unique_key = Some(name.1.clone());
        }
        let key = TakenKey {
            job: id,
            unique_for_s,
            free_at: None,
            next_run: None,
        };
        self.state.died_with_key.remove(&name);
        self.state.keys.insert(name, key);
    }

    pub(in crate::reference) fn drop_rerun(&mut self, queue: &str, key: &str) {
        if let Some(taken) = self.state.keys.get_mut(&(queue.into(), key.into())) {
            taken.next_run = None;
        }
    }

    /// Replaces the pending job of a key, and drops the run that waits for its end.
    fn replace(&mut self, id: i64, name: &(String, String), new: &KeyedEnqueue<'_>) {
        let rules = self.rules;
        let mut job = rules.new_job(id, &new.job);
        if let Some(old) = self.state.jobs.get(&id) {
            (job.claims, job.run_id) = (old.claims, old.run_id);
            job.place = old
                .place
                .or(Some(id))
                .filter(|_| job.group.is_some() && job.group == old.group);
            let joined_at = old.place.map_or(Some(old.created_at), |_| old.joined_at);
            job.joined_at = job.place.and(joined_at);
            let was_delayed = old.state == JobState::Waiting && old.run_at > old.created_at;
            if job.group.is_some() && job.run_at <= rules.now {
                if job.group != old.group || was_delayed && old.run_at > rules.now {
                    self.state.last_job += 1;
                    (job.place, job.joined_at) = (Some(self.state.last_job), Some(rules.now));
                } else if was_delayed {
                    (job.run_at, job.created_at) = (old.run_at, old.created_at);
                }
            }
            debounce(&mut job, old, new.longest_s);
            // A ready job keeps its place in the queue, or its group's round-robin position.
            let is_ready = job.run_at <= rules.now;
            if is_ready && job.group.is_none() {
                job.run_at = job.run_at.min(old.run_at);
            }
            let stays_opened = is_ready && job.group == old.group && job.priority == old.priority;
            if stays_opened && self.state.opened.contains_key(&id) {
                job.state = JobState::Pending;
            } else {
                self.state.opened.remove(&id);
            }
            if rules.breaks(Fault::ReplaceKeepsPayload) {
                job.payload.clone_from(&old.payload);
            }
            if rules.breaks(Fault::ReplaceKeepsLease) {
                job.visibility_timeout_s = old.visibility_timeout_s;
            }
            if rules.breaks(Fault::ReplaceKeepsAttempts) {
                job.attempts = old.attempts;
            }
        }
        if let Some(run_id) = job.run_id {
            self.delete_request(run_id);
        }
        self.state.jobs.insert(id, job);
        self.take_key(name.clone(), id, new.unique_for_s);
        self.wakes.add(Topic::queue(&name.0));
    }

    /// Moves the job of a key to dead if it has expired.
    fn end_if_expired(&mut self, name: &(String, String)) {
        let rules = self.rules;
        let job = self.state.keys.get(name).map(|key| key.job);
        let job = job.and_then(|id| self.state.jobs.get_mut(&id));
        if let Some(job) = job
            && job.state != JobState::Dead
            && rules.has_expired(job)
            && !rules.breaks(Fault::ExpiredJobsBlockKeys)
        {
            rules.move_to_dead(job, EXPIRED, &mut self.died);
            self.settle_keys();
        }
    }

    /// Frees the keys of jobs that have ended, and starts the runs that waited for that.
    pub(in crate::reference) fn settle_keys(&mut self) {
        let rules = self.rules;
        let is_live = |id: &i64| {
            let job = self.state.jobs.get(id);
            job.is_some_and(|job| job.state != JobState::Dead)
        };
        let ended = self.state.keys.iter().filter(|(_, key)| match rules.fault {
            Some(Fault::DeadJobsBlockKeys) => !self.state.jobs.contains_key(&key.job),
            _ => key.free_at.is_none() && !is_live(&key.job),
        });
        let ended: Vec<_> = ended
            .map(|(name, key)| (name.clone(), key.clone()))
            .collect();
        for (name, key) in ended {
            if let Some((mut job, unique_for_s)) = key.next_run {
                self.state.last_job += 1;
                job.id = self.state.last_job;
                job.joined_at = job.place.and(Some(job.created_at));
                let id = job.id;
                self.state.jobs.insert(id, job);
                self.wakes.add(Topic::queue(&name.0));
                self.take_key(name, id, unique_for_s);
            } else if key.unique_for_s > 0 && !rules.breaks(Fault::UniqueForIgnored) {
                if let Some(taken) = self.state.keys.get_mut(&name)
                    && taken.free_at.is_none()
                {
                    taken.free_at = Some(rules.after(key.unique_for_s));
                }
            } else {
                self.state.keys.remove(&name);
            }
        }
    }
}

/// Lets a debounced job count from the call for the one that it replaces.
fn debounce(job: &mut Job, replaced: &Job, longest_s: Option<i64>) {
    let has_run = replaced
        .claimed_at
        .is_some_and(|at| replaced.attempts > 0 || replaced.run_at > at);
    if let Some(longest_s) = longest_s.filter(|_| !has_run) {
        job.created_at = job.created_at.min(replaced.created_at);
        job.run_at = job.run_at.min(job.created_at.saturating_add(longest_s));
    }
}
