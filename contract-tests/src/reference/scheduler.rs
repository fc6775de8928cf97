//! Schedules and their next boundaries.

use std::time::Duration;

use alkstore::engine::{
    Advance, DueSchedule, JobSettings, NewSchedule, Results, ScheduleOutlook, ScheduleSnapshot,
    Schedules, Scope, Topic,
};
use alkstore::{Result, ScheduleInfo};

use super::database::Work;
use super::{Fault, Reference, ReferenceConn};

impl Schedules for Reference {
    fn clock_subsec(&self) -> Option<Duration> {
        Some(self.database.stopped.get()?.stands_at()?.1)
    }

    fn clock_is_stopped(&self) -> bool {
        self.database.stopped.get().is_some()
    }

    async fn upsert_schedule(&self, schedule: &NewSchedule<'_>) -> Result<i64> {
        self.write(Scope::AutoCommit, |work| work.upsert_schedule(schedule))
            .await
    }

    fn schedules_keep_backoff_max(&self) -> bool {
        true
    }

    fn schedules_keep_rules(&self) -> bool {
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

    async fn lock_due_intervals(
        &self,
        scope: Scope<'_, ReferenceConn>,
        limit: i64,
    ) -> Result<(i64, Vec<ScheduleInfo>)> {
        self.read(scope, |work| {
            let ScheduleSnapshot { now, due, .. } = work.read_schedules(limit);
            let whole = |due: &DueSchedule| work.state.schedules[&due.name].clone();
            (now, due.iter().map(whole).collect())
        })
        .await
    }

    async fn schedule_outlook(&self) -> Result<ScheduleOutlook> {
        self.read(Scope::AutoCommit, |work| {
            let mut outlook = ScheduleOutlook::default();
            outlook.intervals = work.read_schedules(0);
            outlook.cron_next_at = work.active_cron().map(|one| one.next_at).min();
            outlook.cron_planned_at = work.active_cron().filter_map(|one| one.planned_at).max();
            outlook
        })
        .await
    }

    async fn lock_schedule(
        &self,
        scope: Scope<'_, ReferenceConn>,
        name: &str,
    ) -> Result<Option<ScheduleInfo>> {
        self.read(scope, |work| work.state.schedules.get(name).cloned())
            .await
    }

    async fn lock_cron_schedules(
        &self,
        scope: Scope<'_, ReferenceConn>,
        due_by: i64,
        planned_after: i64,
        limit: i64,
    ) -> Result<Vec<ScheduleInfo>> {
        self.read(scope, |work| {
            let mut due: Vec<_> = work.active_cron().cloned().collect();
            due.retain(|one| one.next_at <= due_by || one.planned_at > Some(planned_after));
            due.sort_by_key(|one| one.next_at);
            due.truncate(usize::try_from(limit).unwrap_or(0));
            due
        })
        .await
    }

    async fn put_schedule(
        &self,
        scope: Scope<'_, ReferenceConn>,
        schedule: &ScheduleInfo,
        replace: bool,
    ) -> Result<bool> {
        self.write(scope, |work| {
            let schedules = &mut work.state.schedules;
            let is_stored = replace || !schedules.contains_key(&schedule.name);
            if is_stored {
                let mut schedule = schedule.clone();
                schedule.skips_while_live &= !work.rules.breaks(Fault::SkipWhileLiveForgotten);
                schedules.insert(schedule.name.clone(), schedule);
                work.wakes.add(Topic::SCHEDULES);
            }
            is_stored
        })
        .await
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

fn when_due(info: &ScheduleInfo) -> DueSchedule {
    DueSchedule {
        name: info.name.clone(),
        interval_s: info.interval_s,
        next_at: info.next_at,
        queue: info.queue.clone(),
        payload: info.payload.clone(),
        priority: info.priority,
        expires: info.expires,
        settings: info.settings,
    }
}

impl Work<'_> {
    fn upsert_schedule(&mut self, new: &NewSchedule<'_>) -> i64 {
        let rules = self.rules;
        let old = self.state.schedules.remove(new.name);
        let fired_at = old.as_ref().and_then(|old| old.fired_at);
        let catch_up = old.as_ref().and_then(|old| old.catch_up);
        let is_paused = old.as_ref().is_some_and(|old| old.is_paused);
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
            Some(Fault::UpsertKeepsBoundary | Fault::UpsertKeepsFarBoundary) => old.next_at,
            _ => old.next_at.min(first),
        });
        let (payload, queue) = (rules.payload(new.payload), new.queue.to_owned());
        let (payload, queue) = match (rules.fault, old) {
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
        let mut schedule = ScheduleInfo::new(new.name, settings);
        (schedule.spec, schedule.interval_s) = (new.spec.into(), new.interval_s);
        (schedule.next_at, schedule.fired_at) = (next_at, fired_at);
        (schedule.queue, schedule.payload) = (queue, payload);
        (schedule.priority, schedule.expires) = (priority, expires);
        schedule.settings.visibility_timeout_s =
            rules.narrowed(Fault::ScheduleLeaseNarrowed, settings.visibility_timeout_s);
        schedule.is_paused = is_paused;
        schedule.catch_up = catch_up.filter(|_| rules.breaks(Fault::UpsertKeepsCatchUp));
        self.state.schedules.insert(new.name.into(), schedule);
        if !rules.breaks(Fault::UpsertWakesNobody) {
            self.wakes.add(Topic::SCHEDULES);
        }
        next_at
    }

    fn active_cron(&self) -> impl Iterator<Item = &ScheduleInfo> {
        let schedules = self.state.schedules.values();
        schedules.filter(|schedule| schedule.zone.is_some() && !schedule.is_paused)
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
                .filter(|schedule| !schedule.is_extended())
        };
        let is_due = |schedule: &&ScheduleInfo| {
            rules.is_due(schedule.next_at) && !rules.breaks(Fault::SnapshotHidesDue)
        };
        let mut due: Vec<_> = all().filter(is_due).map(when_due).collect();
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
        let schedules = self.state.schedules.values_mut();
        for due in schedules.filter(|schedule| !schedule.is_extended()) {
            let one_away = rules.after(due.interval_s);
            match rules.fault {
                Some(Fault::ResetIgnored) => {}
                Some(Fault::ResetTakesAll) => due.next_at = one_away,
                _ if due.catch_up.is_some() && due.next_at == one_away.saturating_add(1) => {}
                _ => due.next_at = due.next_at.min(one_away),
            }
        }
    }

    fn advance_schedule(&mut self, step: &Advance<'_>) -> bool {
        self.use_stale_rows(
            Fault::AdvanceIsNotLocked,
            |state| &mut state.schedules,
            |name, _| name == step.name,
        );
        let rules = self.rules;
        let schedule = self.state.schedules.get_mut(step.name);
        let Some(schedule) = schedule.filter(|schedule| !schedule.is_extended()) else {
            return false;
        };
        let interval_s = schedule.interval_s;
        let next_at = &mut schedule.next_at;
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
