//! Fan-ins. A claim lets their follow-ups run, and deletes those that are over.

use alkstore::engine::{EXPIRED, EXPORT_PAGE_BYTES, Enqueue, NewFanIn, Topic};
use alkstore::{EndedMember, FanIn, Job, JobState, MemberEnd};

use super::Fault;
use super::database::Work;

impl Work<'_> {
    pub(super) fn enqueue_fan_in(&mut self, new: &NewFanIn<'_>) -> Vec<i64> {
        let job = self.enqueue(&new.follow_up);
        let id = new
            .requeued
            .filter(|_| !self.rules.breaks(Fault::RequeueLosesFanIn));
        let id = id.unwrap_or(job.id);
        let fan_in = self.state.fan_ins.entry(id).or_insert_with(|| {
            let mut fan_in = FanIn::default();
            (fan_in.id, fan_in.members) = (id, new.members.iter().map(|_| 1).sum());
            (fan_in.queue, fan_in.member_queue) = (job.queue.clone(), new.member_queue.into());
            fan_in
        });
        fan_in.job = job.id;
        let (mut follow_up, mut ids) = (job.clone(), vec![job.id]);
        follow_up.fan_in = Some(id);
        fan_in.run_id = new.run_id;
        if new.requeued.is_some()
            || !new.members.is_empty()
            || self.rules.breaks(Fault::EmptyFanInWaits)
        {
            follow_up.state = JobState::Waiting;
            self.state.awaiting.insert(job.id);
        }
        match new.run_id {
            None => self.state.jobs.insert(job.id, follow_up),
            Some(_) => self.state.jobs.remove(&job.id),
        };
        for member in new.members {
            let mut member = self.enqueue(member);
            member.member_of = Some(id);
            ids.push(member.id);
            self.state.jobs.insert(member.id, member);
        }
        ids
    }

    fn enqueue(&mut self, new: &Enqueue<'_>) -> Job {
        let ids = self.insert_jobs(&[*new]);
        self.state.jobs[&ids[0]].clone()
    }

    pub(super) fn member_died(&mut self, job: &Job) {
        let has_expired = job.last_error.as_deref() == Some(EXPIRED) && self.rules.has_expired(job);
        if has_expired {
            self.cut_off(job);
        }
        match has_expired && !self.rules.breaks(Fault::ExpiredMemberCountsAsDead) {
            true => self.member_ended(job, MemberEnd::Expired),
            false => self.member_ended(job, MemberEnd::Dead),
        }
    }

    /// Notes the end of a job that is no longer live, if it is a member.
    pub(super) fn member_ended(&mut self, job: &Job, end: MemberEnd) {
        let Some(fan_in) = job.member_of.and_then(|id| self.state.fan_ins.get(&id)) else {
            return;
        };
        if end == MemberEnd::Cancelled && self.rules.breaks(Fault::CancelledMemberIsMissed) {
            return;
        }
        let mut member = EndedMember::new(fan_in.id, job.id, end);
        member.error = job
            .last_error
            .clone()
            .filter(|_| job.state == JobState::Dead);
        member.payload = (end != MemberEnd::Done).then(|| job.payload.clone());
        self.state.ended_members.insert((fan_in.id, job.id), member);
        if self.live_members(fan_in.id).is_empty()
            && !self.rules.breaks(Fault::LastMemberWakesNobody)
        {
            self.wakes.add(Topic::queue(&fan_in.queue));
        }
    }

    pub(super) fn set_member_output(&mut self, id: i64, output: Option<&[u8]>) {
        let member = self
            .state
            .ended_members
            .values_mut()
            .find(|member| member.id == id);
        if let Some(member) = member.filter(|_| !self.rules.breaks(Fault::MemberOutputLost)) {
            member.output = output.map(<[u8]>::to_vec);
        }
    }

    pub(super) fn live_members(&self, fan_in: i64) -> Vec<i64> {
        let members = self
            .state
            .jobs
            .values()
            .filter(|job| job.member_of == Some(fan_in));
        members.map(|job| job.id).collect()
    }

    /// Returns the follow-ups of a queue that wait for nothing but a claim.
    pub(super) fn due_follow_ups(&self, queue: &str) -> Vec<i64> {
        let allowed = usize::from(self.rules.breaks(Fault::FollowUpRunsEarly));
        let is_due = |fan_in: &&FanIn| {
            let waits = self
                .state
                .jobs
                .get(&fan_in.job)
                .is_some_and(|job| job.state == JobState::Waiting);
            fan_in.queue == queue
                && waits
                && self.state.awaiting.contains(&fan_in.job)
                && self.live_members(fan_in.id).len() <= allowed
                && (fan_in.members > 0 || !self.rules.breaks(Fault::EmptyFanInWaits))
        };
        self.state
            .fan_ins
            .values()
            .filter(is_due)
            .map(|fan_in| fan_in.job)
            .collect()
    }

    pub(super) fn follow_fan_ins(&mut self, queue: &str) {
        for id in self.due_follow_ups(queue) {
            self.state.awaiting.remove(&id);
            let job = &self.state.jobs[&id];
            if let Some(fan_in) = job.compensates().and(job.fan_in) {
                self.await_leases(id, fan_in);
            }
            let job = self.state.jobs.get_mut(&id).expect("it waits");
            if job.place.is_none() {
                job.run_at = job.run_at.max(self.rules.now);
            }
            if job.group.is_none() {
                job.state = JobState::Pending;
            } else if job.place.is_none() {
                (job.place, job.joined_at) = (Some(id), Some(job.created_at));
            }
        }
        let is_over = |fan_in: &&FanIn| !self.keeps(fan_in);
        for id in Vec::from_iter(
            self.state
                .fan_ins
                .values()
                .filter(is_over)
                .map(|fan_in| fan_in.id),
        ) {
            self.state.fan_ins.remove(&id);
            self.state
                .ended_members
                .retain(|(fan_in, _), _| *fan_in != id);
        }
    }

    fn keeps(&self, fan_in: &FanIn) -> bool {
        fan_in.run_id.is_some()
            || self.state.jobs.contains_key(&fan_in.job)
            || !self.live_members(fan_in.id).is_empty()
    }

    pub(super) fn fan_ins(&self) -> impl Iterator<Item = FanIn> {
        let kept = self
            .state
            .fan_ins
            .values()
            .filter(|fan_in| self.keeps(fan_in));
        kept.map(|fan_in| {
            let ends = [
                MemberEnd::Done,
                MemberEnd::Dead,
                MemberEnd::Expired,
                MemberEnd::Cancelled,
            ];
            let count = |end| {
                self.members_after(fan_in.id, 0)
                    .map(|member| i64::from(member.end == end))
                    .sum()
            };
            let mut fan_in = fan_in.clone();
            [fan_in.done, fan_in.dead, fan_in.expired, fan_in.cancelled] = ends.map(count);
            fan_in
        })
    }

    pub(super) fn find_fan_in(&self, id: i64) -> Option<FanIn> {
        self.fan_ins()
            .find(|fan_in| fan_in.id == id || fan_in.job == id)
    }

    pub(super) fn members_after(
        &self,
        fan_in: i64,
        after: i64,
    ) -> impl Iterator<Item = &EndedMember> {
        let members = self
            .state
            .ended_members
            .range((fan_in, after)..=(fan_in, i64::MAX));
        members
            .map(|(_, member)| member)
            .filter(move |member| member.id > after)
    }

    pub(super) fn ended_members(&self, id: i64, after: i64, limit: usize) -> Vec<EndedMember> {
        let mut bytes = EXPORT_PAGE_BYTES;
        let fits = |member: &&EndedMember| {
            let left = bytes.saturating_sub_unsigned(member.page_bytes() as u64);
            std::mem::replace(&mut bytes, left) > 0
        };
        let members = self
            .find_fan_in(id)
            .into_iter()
            .flat_map(|fan_in| self.members_after(fan_in.id, after));
        members.take(limit).take_while(fits).cloned().collect()
    }
}
