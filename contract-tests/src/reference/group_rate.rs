//! The rates of groups.

use std::time::Duration;

use alkstore::engine::Pace;
use alkstore::{Job, JobState};

use super::Fault;
use super::database::Work;

impl Work<'_> {
    fn group_pace(&self, queue: &str) -> Option<Pace> {
        Pace::of_groups(&self.policy(queue)).filter(|_| !self.rules.breaks(Fault::GroupRateIgnored))
    }

    fn rated_key(&self, job: &Job) -> Option<(String, String)> {
        let group = job.group.clone()?;
        let is_shared = self.rules.breaks(Fault::GroupsShareTheirRate);
        Some((
            job.queue.clone(),
            if is_shared { String::new() } else { group },
        ))
    }

    /// Returns the number of further jobs that the rate lets a group open.
    pub(super) fn room_by_rate(&self, jobs: &[&Job]) -> i64 {
        let (Some(pace), Some(key)) = (self.group_pace(&jobs[0].queue), self.rated_key(jobs[0]))
        else {
            return i64::MAX;
        };
        let is_opened =
            |job: &&Job| job.state == JobState::Pending && self.state.opened.contains_key(&job.id);
        let next = self.state.rated.get(&key).copied().unwrap_or(i64::MIN);
        pace.allowed(next, self.rules.now_us())
            - jobs
                .iter()
                .map(|job| i64::from(is_opened(job)))
                .sum::<i64>()
    }

    /// Lets the grouped jobs whose retry is due wait again.
    pub(super) fn park_retries(&mut self, queue: &str) {
        if self.group_pace(queue).is_none() || self.rules.breaks(Fault::RetryPassesGroupRate) {
            return;
        }
        for job in self.state.jobs.values_mut() {
            let is_retry =
                job.state == JobState::Pending && !self.state.opened.contains_key(&job.id);
            if job.queue == queue && job.group.is_some() && is_retry && self.rules.is_ready(job) {
                (job.state, job.run_at) = (JobState::Waiting, job.run_at.min(job.created_at));
            }
        }
    }

    /// Counts claimed jobs against the rates of their groups, and forgets the other groups whose time has come.
    pub(super) fn charge_groups(&mut self, queue: &str, jobs: &[Job]) {
        let (pace, now) = (self.group_pace(queue), self.rules.now_us());
        let latest = pace.map_or(i64::MIN, |pace| pace.latest(now));
        for (_, next) in self
            .state
            .rated
            .iter_mut()
            .filter(|((name, _), _)| name == queue)
        {
            *next = latest.min(*next);
        }
        let mut keys = Vec::from_iter(jobs.iter().filter_map(|job| self.rated_key(job)));
        keys.sort_unstable();
        self.state
            .rated
            .retain(|key, next| key.0 != queue || *next > now || keys.contains(key));
        let Some(pace) = pace else { return };
        for same in keys.chunk_by(|one, other| one == other) {
            let next = self.state.rated.entry(same[0].clone()).or_insert(i64::MIN);
            *next = pace.after_opened(*next, now, same.iter().map(|_| 1).sum());
        }
    }

    /// Returns the time until the rate of a group allows a claim again.
    pub(super) fn next_rated(&self, queue: &str) -> Option<Duration> {
        let of_queue = self
            .state
            .rated
            .iter()
            .filter(|((name, _), _)| name == queue);
        let micros = of_queue
            .map(|(_, next)| next.saturating_sub(self.rules.now_us()))
            .min()?;
        Some(Duration::from_micros(micros.try_into().unwrap_or(0)))
    }
}
