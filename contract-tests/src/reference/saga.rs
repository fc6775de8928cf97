//! Sagas: sparing the jobs that owe, and making compensations wait for their turn.

use alkstore::engine::{Rollback, RunFilter};
use alkstore::{FanIn, Headers, Job, JobState, MemberEnd, SagaState};

use super::database::Work;

/// Returns `true` if only a rollback may end this job.
pub(super) fn owes(job: &Job) -> bool {
    matches!(
        job.saga_state(),
        Some(SagaState::Owing | SagaState::InDoubt)
    )
}

impl Work<'_> {
    /// Returns `true` for a compensation whose turn hasn't come. Deleting it would release the next one.
    pub(super) fn awaits_its_turn(&self, job: &Job) -> bool {
        let is_blocked = match job.fan_in {
            // Only a claim releases a follow-up, so its state may be out of date.
            Some(id) if self.state.awaiting.contains(&job.id) => {
                !self.live_members(id).is_empty() || self.running_members(id).next().is_some()
            }
            _ => job.state == JobState::Waiting,
        };
        job.compensates().is_some()
            && job.member_of.is_some()
            && job.claims == 0
            && (is_blocked || !self.rules.is_ready(job))
    }

    /// Returns `true` if the job's next claim will roll it back.
    pub(super) fn must_roll_back(&self, job: &Job) -> bool {
        job.saga_state() == Some(SagaState::Owing)
            && job.run_id.is_some_and(|id| self.is_cancel_pending(id))
    }

    /// Remembers the lease of a child that was deleted or expired while its handler may be running.
    pub(super) fn cut_off(&mut self, job: &Job) {
        // A requeued child is no longer a member, so its join knows it by its first id.
        let member = job.member_of.map(|_| job.id).or(job.run_id);
        if let (Some(member), Some(lease_end)) = (member, job.claim_expires_at) {
            self.state.lease_ends.insert(member, lease_end);
        }
    }

    /// Returns the id and the last leased second of each member that was cut off.
    fn cut_off_members(&self, fan_in: i64) -> impl Iterator<Item = (i64, i64)> {
        self.members_after(fan_in, 0)
            .filter(|member| member.end != MemberEnd::Done)
            .filter_map(|member| Some((member.id, *self.state.lease_ends.get(&member.id)?)))
    }

    /// Returns the members that were cut off, and whose handlers may still be running.
    fn running_members(&self, fan_in: i64) -> impl Iterator<Item = i64> {
        self.cut_off_members(fan_in)
            .filter(|(_, lease_end)| *lease_end >= self.rules.now)
            .map(|(id, _)| id)
    }

    /// Delays a compensation until no member of this fan-in can still be running.
    pub(super) fn await_leases(&mut self, compensation: i64, fan_in: i64) {
        let last = self.cut_off_members(fan_in).map(|(_, end)| end).max();
        if let (Some(last), Some(job)) = (last, self.state.jobs.get_mut(&compensation)) {
            job.run_at = job.run_at.max(last.saturating_add(1));
        }
    }

    pub(super) fn find_runs(&self, filter: RunFilter<'_>) -> Vec<i64> {
        let state = &*self.state;
        match filter {
            RunFilter::BegunMembers { fan_in } => {
                let members = self.live_members(fan_in).into_iter();
                members.filter(|id| state.begun.contains(id)).collect()
            }
            RunFilter::CutOffMembers { fan_in } => self.running_members(fan_in).collect(),
            RunFilter::Requested { run_id } => {
                Vec::from_iter(self.has_request(run_id).then_some(run_id))
            }
            RunFilter::LastWithKey { queue, ids } => {
                let last = state.died_with_key.iter();
                last.filter(|((name, _), id)| name == queue && ids.contains(id))
                    .map(|(_, id)| *id)
                    .filter(|id| state.jobs.contains_key(id))
                    .collect()
            }
            RunFilter::LatestKept { queue, key } => {
                Vec::from_iter(self.kept_with_key(queue, key).map(|job| job.id).max())
            }
        }
    }

    pub(super) fn roll_back_run(&mut self, rollback: &Rollback<'_>) {
        if let Some(job) = self.state.jobs.get_mut(&rollback.job) {
            job.headers = Headers::decode(Some(rollback.headers));
            job.run_id.get_or_insert(job.id);
            self.state.begun.insert(job.id);
        }
        if let Some(&first) = rollback.compensations.first() {
            for &join in rollback.joins {
                self.await_leases(first, join);
            }
            let children = self.take_live_children(rollback);
            self.await_members(first, &children);
        }
        for pair in rollback.compensations.windows(2) {
            self.await_members(pair[1], &pair[..1]);
        }
        if rollback.cancels {
            self.end_as_cancelled(rollback.job);
        }
    }

    /// Returns the ids of a workflow's live children, and lowers the counts of their joins.
    fn take_live_children(&mut self, rollback: &Rollback<'_>) -> Vec<i64> {
        let mut children = Vec::new();
        for join in rollback.joins {
            for member in self.live_members(*join) {
                children.push(member);
                if let Some(join) = self.state.fan_ins.get_mut(join) {
                    join.members -= 1;
                }
            }
        }
        let requeued = self.state.jobs.values().filter(|job| {
            let run_id = job.run_id.unwrap_or(job.id);
            job.state != JobState::Dead
                && job.member_of.is_none()
                && rollback.requeued_children.contains(&run_id)
        });
        children.extend(requeued.map(|job| job.id));
        children
    }

    /// Makes a compensation the follow-up of a new fan-in, unless there are no members to wait for.
    fn await_members(&mut self, compensation: i64, members: &[i64]) {
        if members.is_empty() {
            return;
        }
        let mut fan_in = FanIn::default();
        (fan_in.id, fan_in.job) = (compensation, compensation);
        for id in members {
            let member = self.state.jobs.get_mut(id).expect("it is live");
            member.member_of = Some(compensation);
            fan_in.member_queue.clone_from(&member.queue);
            fan_in.members += 1;
        }
        let follow_up = self.state.jobs.get_mut(&compensation).expect("it is new");
        follow_up.fan_in = Some(compensation);
        follow_up.state = JobState::Waiting;
        fan_in.queue.clone_from(&follow_up.queue);
        self.state.awaiting.insert(compensation);
        self.state.fan_ins.insert(compensation, fan_in);
    }
}
