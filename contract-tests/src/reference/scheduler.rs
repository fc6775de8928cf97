//! Schedules and their next boundaries.

use std::time::Duration;

use alkstore::engine::{
    Advance, DueSchedule, JobSettings, NewSchedule, Results, ScheduleSnapshot, Schedules, Scope,
    Topic,
};
use alkstore::{Result, ScheduleInfo};

use super::database::Work;
use super::{Fault, Reference, ReferenceConn};

/// A schedule, due or not.
#[derive(Debug, Clone)]
pub(super) struct Schedule {
    spec: String,
    /// The last boundary that has fired.
    fired_at: Option<i64>,
    /// The values of the schedule in a snapshot.
    when_due: DueSchedule,
}

impl Schedules for Reference {
    async fn upsert_schedule(&self, schedule: &NewSchedule<'_>) -> Result<i64> {
        self.write(Scope::AutoCommit, |work| work.upsert_schedule(schedule))
            .await
    }

    fn schedules_keep_backoff_max(&self) -> bool {
        true
    }

    async fn delete_schedule(&self, name: &str) -> Result<bool> {
        self.write(Scope::AutoCommit, |work| work.delete_schedule(name))
            .await
    }

    async fn read_schedules(
        &self,
        scope: Scope<'_, ReferenceConn>,
        limit: i64,
    ) -> Result<ScheduleSnapshot> {
        self.read(scope, |work| work.read_schedules(limit)).await
    }

    async fn reset_boundaries(&self) -> Result<()> {
        self.write(Scope::AutoCommit, |work| work.reset_boundaries())
            .await
    }

    async fn advance_schedules(
        &self,
        scope: Scope<'_, ReferenceConn>,
        steps: &[Advance<'_>],
    ) -> Result<Results<bool>> {
        self.write(scope, |work| {
            steps
                .iter()
                .map(|step| work.advance_schedule(step))
                .collect()
        })
        .await
    }
}

impl Schedule {
    pub(super) fn info(&self) -> ScheduleInfo {
        let due = &self.when_due;
        let mut info = ScheduleInfo::new(&*due.name, due.settings);
        info.spec.clone_from(&self.spec);
        info.interval_s = due.interval_s;
        info.next_at = due.next_at;
        info.fired_at = self.fired_at;
        info.queue.clone_from(&due.queue);
        info.payload.clone_from(&due.payload);
        (info.priority, info.expires) = (due.priority, due.expires);
        info
    }
}

impl From<&ScheduleInfo> for Schedule {
    fn from(info: &ScheduleInfo) -> Self {
        Self {
            spec: info.spec.clone(),
            fired_at: info.fired_at,
            when_due: DueSchedule {
                name: info.name.clone(),
                interval_s: info.interval_s,
                next_at: info.next_at,
                queue: info.queue.clone(),
                payload: info.payload.clone(),
                priority: info.priority,
                expires: info.expires,
                settings: info.settings,
            },
        }
    }
}

impl Work<'_> {
    fn upsert_schedule(&mut self, new: &NewSchedule<'_>) -> i64 {
        let rules = self.rules;
        let old = self.state.schedules.remove(new.name);
        let fired_at = old.as_ref().and_then(|old| old.fired_at);
        let first = match rules.fault {
            Some(Fault::FirstFireAtOnce) => rules.now,
            _ => rules.after(new.interval_s),
        };
        let kept = old.as_ref().filter(|old| match rules.fault {
            Some(Fault::UpsertResetsBoundary) => false,
            Some(Fault::UpsertKeepsBoundary) => true,
            _ => old.spec == new.spec,
        });
        let next_at = kept.map_or(first, |old| match rules.fault {
            Some(Fault::UpsertKeepsBoundary | Fault::UpsertKeepsFarBoundary) => {
                old.when_due.next_at
            }
            _ => old.when_due.next_at.min(first),
        });
        let (payload, queue) = (rules.payload(new.payload), new.queue.to_owned());
        let (payload, queue) = match (rules.fault, old.map(|old| old.when_due)) {
            (Some(Fault::UpsertKeepsPayload), Some(old)) => (old.payload, queue),
            (Some(Fault::UpsertKeepsQueue), Some(old)) => (payload, old.queue),
            _ => (payload, queue),
        };
        let plain = JobSettings {
            max_attempts: 3,
            ..new.settings
        };
        let (priority, expires, settings) = match rules.fault {
            Some(Fault::ScheduleOptionsForgotten) => (0, None, plain),
            _ => (new.priority, new.expires, new.settings),
        };
        let when_due = DueSchedule {
            name: new.name.into(),
            interval_s: new.interval_s,
            next_at,
            queue,
            payload,
            priority,
            expires,
            settings,
        };
        let schedule = Schedule {
            spec: new.spec.into(),
            fired_at,
            when_due,
        };
        self.state.schedules.insert(new.name.into(), schedule);
        if !rules.breaks(Fault::UpsertWakesNobody) {
            self.wakes.add(Topic::SCHEDULES);
        }
        next_at
    }

    fn delete_schedule(&mut self, name: &str) -> bool {
        match self.rules.fault {
            Some(Fault::DeleteIgnored) => self.state.schedules.contains_key(name),
            Some(Fault::DeleteReturnsFalse) => self.state.schedules.remove(name).is_none(),
            _ => self.state.schedules.remove(name).is_some(),
        }
    }

    fn read_schedules(&self, limit: i64) -> ScheduleSnapshot {
        let rules = self.rules;
        let all = || {
            self.state
                .schedules
                .values()
                .map(|schedule| &schedule.when_due)
        };
        let is_due = |schedule: &&DueSchedule| {
            rules.is_due(schedule.next_at) && !rules.breaks(Fault::SnapshotHidesDue)
        };
        let mut due: Vec<_> = all().filter(is_due).cloned().collect();
        due.sort_by_key(|schedule| schedule.next_at);
        due.truncate(usize::try_from(limit).unwrap_or(0));
        let next_at = all().map(|schedule| schedule.next_at).min();
        let known = !rules.breaks(Fault::SnapshotForgetsNext);
        let subsec = match rules.fault {
            Some(Fault::SubsecForgotten) => Duration::ZERO,
            _ => rules.subsec,
        };
        ScheduleSnapshot {
            now: rules.now,
            subsec,
            next_at: next_at.filter(|_| known),
            due,
        }
    }

    fn reset_boundaries(&mut self) {
        let rules = self.rules;
        for schedule in self.state.schedules.values_mut() {
            let due = &mut schedule.when_due;
            let one_away = rules.after(due.interval_s);
            match rules.fault {
                Some(Fault::ResetIgnored) => {}
                Some(Fault::ResetTakesAll) => due.next_at = one_away,
                _ => due.next_at = due.next_at.min(one_away),
            }
        }
    }

    fn advance_schedule(&mut self, step: &Advance<'_>) -> bool {
        let rules = self.rules;
        let Some(schedule) = self.state.schedules.get_mut(step.name) else {
            return false;
        };
        let interval_s = schedule.when_due.interval_s;
        let next_at = &mut schedule.when_due.next_at;
        if *next_at != step.from && !rules.breaks(Fault::AdvanceIgnoresFrom) {
            return false;
        }
        if !rules.breaks(Fault::AdvanceIgnored) {
            *next_at = step.to;
            schedule.fired_at = Some(step.to.saturating_sub(interval_s));
        }
        true
    }
}
