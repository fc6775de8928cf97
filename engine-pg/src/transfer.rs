//! Exporting and importing a store's contents.

mod entry;
mod statements;

use alkstore::engine::{KeyInfo, LastIds, Record, Transfer};
use alkstore::{Error, Job, JobState, Result};
use serde::Serialize;
use serde_json::json;
use sqlx::postgres::PgRow;

use crate::Postgres;
use crate::queue::row::job;
use crate::scheduler::row;
use crate::sql::get;
use crate::statement::{Arguments, Scope, Statement, arguments, reborrow};

pub(crate) use statements::Statements;

impl Transfer for Postgres {
    async fn last_ids(&self) -> Result<LastIds> {
        let inner = self.inner();
        let last_ids = &inner.statements.transfer.last_ids;
        let rows = inner.run(Scope::AutoCommit, last_ids, Arguments::default);
        let last_ids = |row: &PgRow| {
            Ok(LastIds {
                job: get(row, "job")?,
                lock_token: get(row, "lock_token")?,
            })
        };
        rows.await?.first().map_or(Ok(LastIds::default()), last_ids)
    }

    async fn export_jobs(
        &self,
        dead: bool,
        after: i64,
        limit: i64,
        bytes: i64,
    ) -> Result<Vec<Job>> {
        self.all_jobs(dead, after, limit, bytes).await
    }

    async fn export_keys(&self, queue: &str, key: &str, limit: i64) -> Result<Vec<KeyInfo>> {
        let inner = self.inner();
        let keys = &inner.statements.transfer.keys;
        let arguments = || arguments![queue, key, limit];
        let rows = inner.run(Scope::AutoCommit, keys, arguments).await?;
        rows.iter().map(key_info).collect()
    }

    async fn clear(&self, paused: &str) -> Result<()> {
        let inner = self.inner();
        let clear = &inner.statements.transfer.clear;
        let arguments = || arguments![paused];
        let cleared = inner.run(Scope::AutoCommit, clear, arguments);
        cleared.await.map(drop)
    }

    fn imports(&self, _: &Record) -> bool {
        // Unknown kinds of record are rejected by `import` itself.
        true
    }

    async fn import(&self, mut scope: Scope<'_>, records: &[Record]) -> Result<()> {
        let same_kind = |a: &Record, b: &Record| match a {
            Record::Job(_) | Record::ExtendedJob(_) => table_of(a) == table_of(b),
            Record::Policy { .. }
            | Record::StepKeySalt { .. }
            | Record::DeathNotices(_)
            | Record::Schedule(_)
            | Record::ExtendedSchedule(_)
            | Record::ScheduleWithRules(_) => false,
            _ => std::mem::discriminant(a) == std::mem::discriminant(b),
        };
        for records in records.chunk_by(same_kind) {
            self.import_kind(&mut scope, records).await?;
        }
        Ok(())
    }
}

/// Collects the contents of all records of the given variant.
macro_rules! entries {
    ($records:ident, $kind:ident) => {{
        let entry = |record| match record {
            &Record::$kind(ref entry) => Some(entry),
            _ => None,
        };
        $records.iter().filter_map(entry).collect::<Vec<_>>()
    }};
}

impl Postgres {
    pub(crate) async fn read_salt(&self) -> Result<Option<i64>> {
        let inner = self.inner();
        let statements = &inner.statements.transfer;
        let run = |statement| inner.run(Scope::AutoCommit, statement, Arguments::default);
        let rows = run(&statements.salt).await?;
        let Some(row) = rows.first() else {
            return Ok(None);
        };
        let refused = |reason| {
            Err(Error::database(
                "running workflows could get other step keys",
                reason,
            ))
        };
        match get::<Vec<Option<i64>>>(row, "salts")?[..] {
            [salt] => Ok(salt),
            [] if !get::<bool>(row, "needs_row")? => Ok(None),
            [] if get(row, "has_steps")? => refused(
                "the table step_key_salt is empty: restore its row from the database that started \
                 the workflows",
            ),
            [] => match run(&statements.note_no_salt).await {
                Err(error) if error.is_transient() => Err(error),
                // An export may be using a read-only role.
                _ => Ok(None),
            },
            _ => refused(
                "the table step_key_salt has several rows, as after restoring data into an installed \
                 schema: keep only the restored row, which `drawn_at` identifies",
            ),
        }
    }

    async fn import_kind(&self, scope: &mut Scope<'_>, records: &[Record]) -> Result<()> {
        let statements = &self.inner().statements.transfer;
        match records {
            [] => Ok(()),
            [Record::LastIds(_), ..] => {
                let ids = entries!(records, LastIds);
                self.import_entries(scope, &statements.set_last_ids, &ids, &[])
                    .await
            }
            [Record::StepKeySalt { salt }] => {
                let arguments = || arguments![salt = *salt];
                let set = self
                    .inner()
                    .run(reborrow(scope), &statements.set_salt, arguments);
                set.await.map(drop)
            }
            [Record::Policy { queue, policy }] => {
                self.store_policy(reborrow(scope), queue, *policy).await
            }
            [Record::DeathNotices(notices)] => self.store_notices(reborrow(scope), notices).await,
            [Record::Job(first) | Record::ExtendedJob(first), ..] => {
                let jobs: Vec<_> = records.iter().filter_map(job_of).collect();
                let payloads: Vec<_> = jobs.iter().map(|job| &*job.payload).collect();
                let last = jobs.iter().map(|job| job.id).max().unwrap_or(0);
                self.advance_sequences(scope, last, 0).await?;
                let table = match first.state {
                    JobState::Dead => &statements.dead_jobs,
                    JobState::Done | JobState::Cancelled => &statements.done_jobs,
                    _ => &statements.jobs,
                };
                let requeued = jobs.iter().filter(|job| {
                    job.run_id
                        .is_some_and(|id| id != job.id || job.is_plain_requeue)
                });
                let requeued =
                    Vec::from_iter(requeued.map(|job| json!({"run_id": job.run_id, "id": job.id, "is_plain": job.is_plain_requeue})));
                if !requeued.is_empty() {
                    self.import_entries(scope, &statements.requeued_runs, &requeued, &[])
                        .await?;
                }
                let jobs: Vec<_> = jobs
                    .iter()
                    .map(|job| entry::job(job))
                    .collect::<Result<_>>()?;
                self.import_entries(scope, table, &jobs, &payloads).await
            }
            [Record::FanIn(_), ..] => {
                let fan_ins = entries!(records, FanIn);
                self.import_entries(scope, &statements.fan_ins, &fan_ins, &[])
                    .await
            }
            [Record::EndedMember(_), ..] => {
                let mut members =
                    Vec::from_iter(entries!(records, EndedMember).into_iter().cloned());
                let outputs = Vec::from_iter(members.iter_mut().map(|member| {
                    member
                        .output
                        .take()
                        .or(member.payload.take())
                        .unwrap_or_default()
                }));
                let outputs = Vec::from_iter(outputs.iter().map(Vec::as_slice));
                self.import_entries(scope, &statements.ended_members, &members, &outputs)
                    .await
            }
            [Record::Step(_), ..] => {
                let mut steps = Vec::from_iter(entries!(records, Step).into_iter().cloned());
                let values = Vec::from_iter(
                    steps
                        .iter_mut()
                        .map(|step| step.value.take().unwrap_or_default()),
                );
                let values = Vec::from_iter(values.iter().map(Vec::as_slice));
                self.import_entries(scope, &statements.steps, &steps, &values)
                    .await?;
                steps.retain(|step| step.suspended_by.is_some());
                self.import_entries(scope, &statements.suspensions, &steps, &[])
                    .await
            }
            [Record::Signal(_), ..] => {
                let mut signals = Vec::from_iter(entries!(records, Signal).into_iter().cloned());
                // Signal numbers come from the job id sequence, so advance it past them.
                let last = signals
                    .iter()
                    .map(|signal| signal.number.saturating_abs())
                    .max();
                self.advance_sequences(scope, last.unwrap_or(0), 0).await?;
                let values = Vec::from_iter(
                    signals
                        .iter_mut()
                        .map(|signal| std::mem::take(&mut signal.value)),
                );
                let values = Vec::from_iter(values.iter().map(Vec::as_slice));
                self.import_entries(scope, &statements.signals, &signals, &values)
                    .await
            }
            [Record::Key(_), ..] => {
                let keys = entries!(records, Key);
                let taken: Vec<_> = keys.iter().map(|key| entry::key(key)).collect();
                self.import_entries(scope, &statements.unique_keys, &taken, &[])
                    .await?;
                let next_runs = keys.iter().filter_map(|key| {
                    let mut next = key.next_run.clone()?;
                    next.unique_key = Some(key.key.clone());
                    Some(next)
                });
                let next_runs: Vec<_> = next_runs.collect();
                let payloads: Vec<_> = next_runs.iter().map(|job| &*job.payload).collect();
                let next_runs: Vec<_> = next_runs.iter().map(entry::job).collect::<Result<_>>()?;
                self.import_entries(scope, &statements.next_runs, &next_runs, &payloads)
                    .await
            }
            [Record::Event(_), ..] => {
                let events = entries!(records, Event);
                let payloads: Vec<_> = events.iter().map(|event| &*event.payload).collect();
                let events: Vec<_> = events
                    .into_iter()
                    .map(entry::event)
                    .collect::<Result<_>>()?;
                self.import_entries(scope, &statements.events, &events, &payloads)
                    .await
            }
            [Record::Stream(_), ..] => {
                let streams = entries!(records, Stream);
                self.import_entries(scope, &statements.streams, &streams, &[])
                    .await?;
                self.import_entries(scope, &statements.trim, &streams, &[])
                    .await
            }
            [Record::Consumer(_), ..] => {
                let saved = entries!(records, Consumer);
                self.import_entries(scope, &statements.offsets, &saved, &[])
                    .await
            }
            [Record::Lock(_), ..] => {
                let locks = entries!(records, Lock);
                let last = locks.iter().map(|lock| lock.token).max().unwrap_or(0);
                self.advance_sequences(scope, 0, last).await?;
                self.import_entries(scope, &statements.locks, &locks, &[])
                    .await
            }
            [
                Record::Schedule(schedule)
                | Record::ExtendedSchedule(schedule)
                | Record::ScheduleWithRules(schedule),
            ] => {
                let inner = self.inner();
                let put = &inner.statements.schedule.put;
                let arguments = || row::arguments(schedule, true, &[]);
                inner.run(reborrow(scope), put, arguments).await.map(drop)
            }
            [Record::Paused { .. }, ..] => {
                self.import_entries(scope, &statements.paused, records, &[])
                    .await
            }
            [other, ..] => Err(Error::database(
                "this release cannot import the record",
                format!("{other:?}"),
            )),
        }
    }

    /// Ensures that future job ids and lock tokens are greater than the given values.
    async fn advance_sequences(
        &self,
        scope: &mut Scope<'_>,
        job: i64,
        lock_token: i64,
    ) -> Result<()> {
        let set = &self.inner().statements.transfer.set_last_ids;
        let ids = [LastIds { job, lock_token }];
        self.import_entries(scope, set, &ids, &[]).await
    }

    /// Runs an import statement with `entries` as JSON.
    async fn import_entries(
        &self,
        scope: &mut Scope<'_>,
        statement: &Statement,
        entries: &[impl Serialize + Sync],
        payloads: &[&[u8]],
    ) -> Result<()> {
        let entries = serde_json::to_string(entries)
            .map_err(|error| Error::database("a record cannot be written as JSON", error))?;
        let arguments = || arguments![entries = &*entries, payloads];
        let written = self.inner().run(reborrow(scope), statement, arguments);
        written.await.map(drop)
    }
}

/// Identifies the table that a job belongs in. `Pending` stands for all live jobs.
fn table_of(record: &Record) -> Option<JobState> {
    job_of(record).map(|job| match job.state {
        JobState::Dead | JobState::Done | JobState::Cancelled => job.state,
        _ => JobState::Pending,
    })
}

fn job_of(record: &Record) -> Option<&Job> {
    match record {
        Record::Job(job) | Record::ExtendedJob(job) => Some(job),
        _ => None,
    }
}

fn key_info(row: &PgRow) -> Result<KeyInfo> {
    let mut info = KeyInfo::default();
    info.queue = get(row, "queue")?;
    info.key = get(row, "key")?;
    info.job = get(row, "job")?;
    info.unique_for_s = get(row, "unique_for_s")?;
    info.free_at = get(row, "free_at")?;
    if get(row, "runs_again")? {
        info.next_run = Some(job(row)?);
    }
    Ok(info)
}
