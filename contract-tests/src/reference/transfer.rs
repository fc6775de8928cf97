//! Reading and writing all entries.

use alkstore::engine::{KeyInfo, LastIds, Record, Scope, Transfer};
use alkstore::{Job, JobState, Result};

use super::database::{State, Work};
use super::{Fault, Reference, ReferenceConn};

impl Transfer for Reference {
    async fn last_ids(&self) -> Result<LastIds> {
        self.read(Scope::AutoCommit, |work| LastIds {
            job: work.state.last_job,
            lock_token: work.state.last_token,
        })
        .await
    }

    async fn export_jobs(
        &self,
        dead: bool,
        after: i64,
        limit: i64,
        bytes: i64,
    ) -> Result<Vec<Job>> {
        self.read(Scope::AutoCommit, |work| {
            let (mut left, mut exported) = (usize::try_from(bytes).unwrap_or(0), Vec::new());
            let jobs = work.state.jobs.values();
            for job in jobs.filter(|job| job.id > after && (job.state == JobState::Dead) == dead) {
                let is_full = i64::try_from(exported.len()).is_ok_and(|jobs| jobs >= limit);
                if left == 0 || is_full {
                    break;
                }
                left = left.saturating_sub(job.payload.len());
                exported.push(work.exported(job));
            }
            exported
        })
        .await
    }

    async fn export_keys(&self, queue: &str, key: &str, limit: i64) -> Result<Vec<KeyInfo>> {
        self.read(Scope::AutoCommit, |work| {
            let keys = work.state.keys.iter();
            let later = keys.filter(|((q, k), _)| (&**q, &**k) > (queue, key));
            let keys = later.map(|((queue, key), taken)| taken.info(queue, key));
            keys.take(usize::try_from(limit).unwrap_or(0)).collect()
        })
        .await
    }

    async fn clear(&self, paused: &str) -> Result<()> {
        self.write(Scope::AutoCommit, |work| {
            let state = std::mem::take(&mut *work.state);
            *work.state = State {
                rows: state.rows,
                activity: state.activity,
                streams: state.streams,
                last_job: state.last_job,
                last_token: state.last_token,
                paused: state
                    .paused
                    .into_iter()
                    .filter(|queue| queue == paused)
                    .collect(),
                ..State::default()
            };
        })
        .await
    }

    fn imports(&self, _: &Record) -> bool {
        // The import fails for a kind that it does not know.
        true
    }

    async fn import(&self, scope: Scope<'_, ReferenceConn>, records: &[Record]) -> Result<()> {
        self.write(scope, |work| {
            records.iter().for_each(|record| work.import(record));
        })
        .await
    }
}

impl Work<'_> {
    fn import(&mut self, record: &Record) {
        let (rules, state) = (self.rules, &mut *self.state);
        match record {
            Record::LastIds(_) if rules.breaks(Fault::ImportForgetsIds) => {}
            Record::LastIds(ids) => {
                state.last_job = state.last_job.max(ids.job);
                state.last_token = state.last_token.max(ids.lock_token);
            }
            Record::StepKeySalt { salt } => state.step_key_salt = Some(*salt),
            Record::Event(event) => state.import_event(event),
            Record::Stream(stream) => state.import_stream(stream),
            Record::Consumer(saved) => {
                let key = (saved.stream.clone(), saved.consumer.clone());
                state.attempts.insert(key.clone(), saved.attempts);
                match saved.by_key {
                    true => state.by_key.insert(key.clone()),
                    false => state.by_key.remove(&key),
                };
                state.offsets.insert(key, saved.offset);
            }
            Record::Lock(lock) => {
                state.last_token = state.last_token.max(lock.token);
                state.locks.insert(lock.name.clone(), lock.into());
            }
            Record::Schedule(schedule)
            | Record::ExtendedSchedule(schedule)
            | Record::ScheduleWithRules(schedule) => {
                state
                    .schedules
                    .insert(schedule.name.clone(), schedule.clone());
            }
            Record::Policy { queue, policy } => self.set_policy(queue, *policy),
            Record::Job(job) | Record::ExtendedJob(job) => {
                let mut job = Job::clone(job);
                if rules.breaks(Fault::ImportForgetsAttempts) {
                    job.attempts = 0;
                }
                state.last_job = state.last_job.max(job.id);
                if job.fan_in.is_some() && job.state == JobState::Waiting {
                    state.awaiting.insert(job.id);
                }
                let is_plain = std::mem::take(&mut job.is_plain_requeue);
                let has_begun = |run_id: &i64| !is_plain && (*run_id != job.id || job.claims > 0);
                state
                    .begun
                    .extend(job.run_id.filter(has_begun).and(Some(job.id)));
                match job.state {
                    JobState::Done | JobState::Cancelled => state.done.insert(job.id, job),
                    _ => state.jobs.insert(job.id, job),
                };
            }
            Record::Key(key) => {
                let name = (key.queue.clone(), key.key.clone());
                state.keys.insert(name, (&**key).into());
            }
            Record::DeathNotices(notices) => {
                (state.death_notices).insert(notices.queue.clone(), notices.settings);
            }
            Record::FanIn(fan_in) => _ = state.fan_ins.insert(fan_in.id, fan_in.clone()),
            Record::EndedMember(_) if rules.breaks(Fault::ImportForgetsMembers) => {}
            Record::EndedMember(member) => {
                (state.ended_members).insert((member.fan_in, member.id), member.clone());
            }
            Record::Step(_) if rules.breaks(Fault::ImportForgetsSteps) => {}
            Record::Step(step) => _ = state.steps.insert((step.run_id, step.number), step.clone()),
            Record::Signal(signal) => self.import_signal(signal),
            Record::Paused { queue } => {
                state.paused.insert(queue.clone());
            }
            other => unreachable!("the reference engine knows every kind: {other:?}"),
        }
    }
}
