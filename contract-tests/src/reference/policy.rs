//! Policies, groups and done jobs.

use std::collections::BTreeMap;
use std::time::Duration;

use alkstore::engine::{POLICY_REREAD, Pace, PolicyCounts, PolicyList, Topic};
use alkstore::{HeldGroup, Job, JobState, Policy};

use super::Fault;
use super::database::Work;

fn count<T>(items: impl IntoIterator<Item = T>) -> i64 {
    items.into_iter().map(|_| 1).sum()
}

impl Work<'_> {
    pub(super) fn policy(&self, queue: &str) -> Policy {
        self.state
            .policies
            .get(queue)
            .map(|(policy, _)| *policy)
            .unwrap_or_default()
    }

    pub(super) fn set_policy(&mut self, queue: &str, mut policy: Policy) {
        if self.state.by_key.iter().any(|(_, name)| name == queue) {
            policy = policy.group_limit(1).hold_on_dead();
            policy.free_group_on_retry = false;
        }
        let (old, next) = self.state.policies.remove(queue).unwrap_or_default();
        if !policy.is_empty() {
            self.state.policies.insert(queue.into(), (policy, next));
        }
        let of_groups =
            |policy: Policy| (policy.group_limit, policy.hold_on_dead, policy.group_rate);
        if of_groups(old) != of_groups(policy) {
            for job in self
                .state
                .jobs
                .values_mut()
                .filter(|job| job.queue == queue)
            {
                if self.state.opened.remove(&job.id).is_some() && job.state == JobState::Pending {
                    job.state = JobState::Waiting;
                }
            }
        }
        self.wakes.add(Topic::queue(queue));
    }

    pub(super) fn wake_after_end(&mut self, queue: &str) {
        if !self.policy(queue).is_empty() && !self.rules.breaks(Fault::EndWakesNobody) {
            self.wakes.add(Topic::queue(queue));
        }
    }

    fn in_state(&self, queue: &str, state: JobState) -> impl Iterator<Item = &Job> {
        self.state
            .jobs
            .values()
            .filter(move |job| job.state == state && job.queue == queue)
    }

    pub(super) fn is_gated(&self, queue: &str) -> bool {
        !self.policy(queue).is_empty() || self.in_state(queue, JobState::Waiting).next().is_some()
    }

    /// Returns the spacing of a rate, the microsecond of its next claim, and the current one.
    fn pace(&self, queue: &str) -> Option<(Pace, i64, i64)> {
        let (policy, next) = self.state.policies.get(queue)?;
        Some((Pace::of(policy)?, *next, self.rules.now_us()))
    }

    fn room(&self, queue: &str) -> i64 {
        let limit = self
            .policy(queue)
            .limit
            .filter(|_| !self.rules.breaks(Fault::LimitIgnored));
        limit.map_or(i64::MAX, |limit| {
            (limit - count(self.in_state(queue, JobState::Processing))).max(0)
        })
    }

    pub(super) fn allowed_claims(&self, queue: &str) -> i64 {
        self.pace(queue)
            .map_or(i64::MAX, |(pace, next, now)| pace.allowed(next, now))
            .min(self.room(queue))
    }

    /// Counts claimed jobs against the rate, and tells them of the policy.
    pub(super) fn charge(&mut self, queue: &str, jobs: &mut [Job]) {
        let policy = self.policy(queue);
        if let Some((pace, next, now)) = self
            .pace(queue)
            .filter(|_| !self.rules.breaks(Fault::RateIgnored))
        {
            let after = pace.after(next, now, count(&*jobs));
            self.state.policies.insert(
                queue.into(),
                (
                    policy,
                    if jobs.is_empty() {
                        after.min(next)
                    } else {
                        after
                    },
                ),
            );
        }
        self.charge_groups(queue, jobs);
        for job in jobs {
            self.state.opened.remove(&job.id);
            job.has_policy = !policy.is_empty();
            job.is_limited = policy.is_limited() && !self.rules.breaks(Fault::LimitIsNotReported);
        }
    }

    /// Returns the time for which no claim is allowed.
    pub(super) fn closed_for(&self, queue: &str) -> Duration {
        let by_rate = self.pace(queue).map_or(0, |(pace, next, now)| {
            pace.after(next, now, 0).saturating_sub(now)
        });
        let by_limit = if self.room(queue) == 0 {
            POLICY_REREAD
        } else {
            Duration::ZERO
        };
        Duration::from_micros(by_rate.try_into().unwrap_or(0)).max(by_limit)
    }

    pub(super) fn open_groups(&mut self, queue: &str) {
        let last = self
            .state
            .opened
            .values()
            .map(|(_, turn)| *turn)
            .max()
            .unwrap_or(0);
        for (turn, id) in (last + 1..).zip(self.jobs_to_open(queue)) {
            self.state.jobs.get_mut(&id).expect("it waits").state = JobState::Pending;
            self.state.opened.insert(id, (self.rules.now, turn));
        }
    }

    /// Returns the waiting jobs for which their groups have room: the first of each group, then the second.
    pub(super) fn jobs_to_open(&self, queue: &str) -> Vec<i64> {
        let (rules, policy) = (self.rules, self.policy(queue));
        let limit = match rules.fault {
            Some(Fault::GroupsOpenOneMore) => {
                policy.group_limit.map_or(i64::MAX, |limit| limit + 1)
            }
            Some(Fault::RemovedPolicyStrandsJobs) => policy.group_limit.unwrap_or(0),
            _ => policy.group_limit.unwrap_or(i64::MAX),
        };
        let holds = policy.hold_on_dead && !rules.breaks(Fault::DeadHoldsNothing)
            || rules.breaks(Fault::DeadAlwaysHolds);
        let mut turns = Vec::new();
        for jobs in self.groups(queue).values() {
            if holds && jobs.iter().any(|job| job.state == JobState::Dead) {
                continue;
            }
            let open = jobs.iter().filter(|job| match job.state {
                JobState::Pending => job.attempts == 0 || !rules.breaks(Fault::RetryFreesGroup),
                state => state == JobState::Processing,
            });
            let room = self.room_by_rate(jobs).min(limit - count(open));
            turns.extend((0..room).zip(self.line(jobs, policy)));
        }
        turns.sort_unstable();
        turns.into_iter().map(|(_, (_, id))| id).collect()
    }

    /// Returns place and id of the jobs that have joined a group and wait, in their order.
    fn line(&self, jobs: &[&Job], policy: Policy) -> Vec<(i64, i64)> {
        let rules = self.rules;
        let first_id = |job: &Job| {
            job.place
                .filter(|_| !rules.breaks(Fault::RequeueLosesPlace))
        };
        let mut waiting = Vec::from_iter(
            jobs.iter()
                .filter(|job| job.state == JobState::Waiting && rules.is_ready(job))
                .filter(|job| !self.state.awaiting.contains(&job.id)),
        );
        waiting.sort_by_key(|job| first_id(job).unwrap_or(job.id));
        let (mut line, mut latest) = (Vec::new(), i64::MIN);
        for job in waiting {
            let is_delayed =
                job.run_at > job.created_at && !rules.breaks(Fault::DelayedJobsKeepTheirPlace);
            if !is_delayed {
                let joined = first_id(job).map_or(Some(job.created_at), |_| job.joined_at);
                latest = latest.max(joined.unwrap_or(i64::MIN));
            }
            let delayed_first = policy.free_group_on_wait && policy.resume_priority.is_some();
            let is_requeued = latest == i64::MIN;
            let joined = match rules.fault {
                Some(Fault::GroupsOpenByPriority) => !job.priority,
                _ if is_delayed => job.run_at,
                _ if delayed_first && !is_requeued => i64::MAX,
                _ => latest,
            };
            line.push((joined, (first_id(job).unwrap_or(job.id), job.id)));
        }
        line.sort_unstable();
        line.into_iter().map(|(_, job)| job).collect()
    }

    fn groups(&self, queue: &str) -> BTreeMap<&str, Vec<&Job>> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for job in self.state.jobs.values() {
            if let Some(group) = job.group.as_deref().filter(|_| job.queue == queue) {
                let group = match self.rules.fault {
                    Some(Fault::GroupsTrimmed) => group.trim_end(),
                    _ => group,
                };
                groups.entry(group).or_default().push(job);
            }
        }
        groups
    }

    pub(super) fn held_groups(&self, queue: &str) -> impl Iterator<Item = HeldGroup> {
        let holds = self.policy(queue).hold_on_dead;
        self.groups(queue)
            .into_iter()
            .filter_map(move |(group, jobs)| {
                let dead = jobs
                    .iter()
                    .find(|job| holds && job.state == JobState::Dead)?;
                Some(HeldGroup::new(
                    group.into(),
                    dead.id,
                    count(jobs.iter().filter(|job| job.state == JobState::Waiting)),
                ))
            })
    }

    /// Deletes an acked job, and keeps it if its queue says so.
    pub(super) fn ack(&mut self, id: i64, output: Option<&[u8]>) {
        let mut job = self.state.jobs.remove(&id).expect("its claim holds");
        self.member_ended(&job, alkstore::MemberEnd::Done);
        self.set_member_output(id, output);
        if !self.rules.breaks(Fault::OutputLost) {
            job.output = output.map(<[u8]>::to_vec);
        }
        self.keep(job, JobState::Done);
    }

    /// Retains a finished job in this state, if its queue has `keep_done`.
    pub(super) fn keep(&mut self, mut job: Job, state: JobState) {
        let Some(kept_s) = self.policy(&job.queue).keep_done_s else {
            return;
        };
        if !self.rules.breaks(Fault::AcksPurgeNothing) {
            self.purge_done(&job.queue, 2);
        }
        (job.state, job.claim_expires_at, job.progress) = (state, None, None);
        (job.joined_at, job.member_of, job.fan_in) = (None, None, None);
        (job.done_at, job.kept_until) = (Some(self.rules.now), Some(self.rules.after(kept_s)));
        if !self.rules.breaks(Fault::DoneJobsAreDeleted) {
            self.state.done.insert(job.id, job);
        }
    }

    pub(super) fn purge_done(&mut self, queue: &str, limit: usize) -> usize {
        let past = self
            .state
            .done
            .values()
            .filter(|job| job.queue == queue && job.kept_until <= Some(self.rules.now));
        let past = Vec::from_iter(past.take(limit).map(|job| job.id));
        past.iter()
            .filter_map(|id| self.state.done.remove(id))
            .count()
    }

    pub(super) fn is_kept(&self, queue: &str, job: &Job) -> bool {
        job.queue == queue
            && (job.kept_until > Some(self.rules.now)
                || self.rules.breaks(Fault::RetentionOfDoneIgnored))
    }

    /// Returns the done and cancelled jobs that had this unique key.
    pub(super) fn kept_with_key(&self, queue: &str, key: &str) -> impl Iterator<Item = &Job> {
        let jobs = self.state.done.values();
        jobs.filter(move |job| self.is_kept(queue, job) && job.unique_key.as_deref() == Some(key))
    }

    pub(super) fn policy_list(&self, queue: &str, list: PolicyList) -> Vec<&Job> {
        let mut jobs: Vec<_> = match list {
            PolicyList::Opened => self
                .in_state(queue, JobState::Pending)
                .filter(|job| self.state.opened.contains_key(&job.id))
                .collect(),
            PolicyList::Waiting if self.rules.breaks(Fault::WaitingJobsAreHidden) => Vec::new(),
            PolicyList::Waiting => self.in_state(queue, JobState::Waiting).collect(),
            PolicyList::Done | PolicyList::Cancelled => self
                .state
                .done
                .values()
                .filter(|job| self.is_kept(queue, job))
                .filter(|job| (job.state == JobState::Done) == (list == PolicyList::Done))
                .collect(),
            other => unreachable!("the reference engine knows every list: {other:?}"),
        };
        jobs.sort_by_key(|job| list.position(job));
        jobs
    }

    pub(super) fn count_policy_jobs(&self, queue: &str, limit: i64) -> PolicyCounts {
        let lists = [
            PolicyList::Opened,
            PolicyList::Waiting,
            PolicyList::Done,
            PolicyList::Cancelled,
        ]
        .map(|list| self.policy_list(queue, list));
        let opened = lists[0].iter().map(|job| self.state.opened[&job.id].0);
        let unopened = self
            .jobs_to_open(queue)
            .into_iter()
            .map(|id| self.state.jobs[&id].run_at);
        let mut counts = PolicyCounts::default();
        counts.unclaimed_s = opened
            .chain(unopened)
            .min()
            .map(|since| self.rules.now.saturating_sub(since).max(0));
        [counts.opened, counts.waiting, counts.done, counts.cancelled] =
            lists.map(|jobs| count(jobs).min(limit));
        let suspended = self.suspensions().filter(|(job, _)| job.queue == queue);
        counts.suspended = count(suspended).min(limit);
        counts.policy = self.policy(queue);
        counts
    }
}
