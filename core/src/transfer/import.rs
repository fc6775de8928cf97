//! Writes exported records into an empty database.
//!
//! An import spans many commits, so it must be resumable. [`Target`] marks the database while the
//! import is unfinished, and `finish` removes the marker. See `docs/decisions/operating.md`.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use super::target::Target;
use crate::engine::workflow::LACKS_RUNS;
use crate::engine::{Engine, JobError, JobState, MemberEnd, Record, Scope, Step, StepKind, locked};
use crate::error::{Error, Result};
use crate::name;
use crate::queue::workflow::unfinished::UnfinishedSteps;
use crate::runtime::yield_between_chunks;
use crate::saga::compensation::Compensation;
use crate::store::Store;

/// Number of streams that are listed at a time.
const PAGE: i64 = 1000;

/// An import in progress, started by [`Store::import`].
#[derive(Debug)]
pub struct Import<E: Engine> {
    store: Store<E>,
    target: Target,
    written: Mutex<Written>,
}

/// Tracks what has been written, so that `finish` can detect a truncated export.
#[derive(Debug, Default)]
struct Written {
    /// Whether the records come from an export. If so, each stream's events must be followed by a
    /// `Record::Stream`.
    is_export: bool,
    /// Whether the records include this import's marker. The source is then an unfinished copy
    /// itself, so the target keeps the marker.
    has_mark: bool,
    begun_streams: BTreeSet<Arc<str>>,
    ended_streams: BTreeSet<Arc<str>>,
    workflows: BTreeSet<i64>,
}

impl Written {
    fn add(&mut self, record: &Record, mark: &str) {
        match record {
            Record::LastIds(_) => self.is_export = true,
            Record::Paused { queue } => self.has_mark |= queue == mark,
            Record::Event(event) => _ = self.begun_streams.insert(Arc::clone(&event.stream)),
            Record::Stream(stream) => _ = self.ended_streams.insert(stream.name.as_str().into()),
            _ => {}
        }
    }

    /// Rejects a compensation without its workflow, which nothing would ever run or delete.
    fn check_compensations(&mut self, records: &[Record]) -> Result<()> {
        for record in records {
            match record {
                Record::ExtendedJob(job) => self.workflows.extend(job.run_id),
                Record::Step(step)
                    if step.kind == StepKind::Compensation
                        && !self.workflows.contains(&step.run_id) =>
                {
                    return Err(Error::InvalidArgument {
                        argument: "records",
                        value: format!("a compensation of workflow {}", step.run_id),
                        reason: "the workflow's job must come first; export again while no worker is running".into(),
                    });
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn check(&self) -> Result<()> {
        match self.begun_streams.difference(&self.ended_streams).next() {
            Some(stream) if self.is_export => Err(Error::InvalidArgument {
                argument: "records",
                value: "cut off".to_owned(),
                reason: format!(
                    "the stream {stream:?} is incomplete: it has events, but no `stream` record of that name; repeat the import with the whole export"
                )
                .into(),
            }),
            _ => Ok(()),
        }
    }
}

/// # Importing
impl<E: Engine> Store<E> {
    /// Starts importing exported records into this database, which must be empty.
    ///
    /// `source` is a name of your choice for where the records come from. To resume an interrupted
    /// import, call this method again with the same name. Events that were already imported are
    /// kept, but all other records must be written again.
    ///
    /// The database takes on the source's [step keys](crate::worker::Attempt::step_key). If it has
    /// had jobs and its keys would change, the first [`Import::write`] fails.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidArgument`] if the database contains anything other than an unfinished
    ///   import with the same name.
    /// - [`Error::InvalidName`] if `source` is not a valid name.
    /// - [`Error::Database`] if a database call fails.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the database may already be marked as having an unfinished import.
    ///
    /// ```
    /// # use alkstore::{Engine, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<(), Box<dyn std::error::Error>> {
    /// let import = store.import("backup.jsonl").await?;
    /// let mut file = alkstore::ExportReader::new(std::io::stdin());
    /// while let Some(records) = file.next_page()? {
    ///     import.write(&records).await?;
    /// }
    /// import.finish().await?;
    /// # Ok(()) }
    /// ```
    #[doc(alias = "restore")]
    pub async fn import(&self, source: &str) -> Result<Import<E>> {
        Ok(Import {
            target: Target::begin(self.engine_if_open()?, source).await?,
            store: self.clone(),
            written: Mutex::default(),
        })
    }
}

/// Rejects records with invalid names, which the API would be unable to access afterwards.
fn check_names(record: &Record) -> Result<()> {
    let check_queue = |queue| name::check_local(name::outbox_of(queue).unwrap_or(queue));
    match record {
        Record::LastIds(_) | Record::EndedMember(_) | Record::StepKeySalt { .. } => Ok(()),
        Record::FanIn(fan_in) => check_queue(&fan_in.queue).and(check_queue(&fan_in.member_queue)),
        Record::Step(step) => name::check_local(&step.name),
        Record::Signal(signal) => check_queue(&signal.queue).and(name::check_local(&signal.name)),
        Record::Event(event) => name::check_local(&event.stream),
        Record::Stream(stream) => name::check_local(&stream.name),
        Record::Consumer(saved) => {
            name::check_local(&saved.stream).and(name::check_local(&saved.consumer))
        }
        Record::Lock(lock) => name::check_local(&lock.name),
        Record::Schedule(schedule)
        | Record::ExtendedSchedule(schedule)
        | Record::ScheduleWithRules(schedule) => {
            name::check_local(&schedule.name).and(check_queue(&schedule.queue))
        }
        Record::Job(job) | Record::ExtendedJob(job) => {
            check_queue(&job.queue).and(job.group.as_deref().map_or(Ok(()), name::check_local))
        }
        Record::Policy { queue, policy } => check_queue(queue).and(policy.check()),
        Record::Key(key) => check_queue(&key.queue).and(name::check_local(&key.key)),
        Record::Paused { queue } => check_queue(queue),
        Record::DeathNotices(notices) => crate::queue::deaths::check(notices),
    }
}

/// Restores the real times of cron schedules, which an export by 0.1.2 can have shifted.
fn with_real_times(mut records: Cow<'_, [Record]>) -> Cow<'_, [Record]> {
    for at in 0..records.len() {
        if let Record::ExtendedSchedule(schedule) = &records[at] {
            records.to_mut()[at] = Record::ExtendedSchedule(schedule.clone().unshifted());
        }
    }
    records
}

/// Drops the salt and the original ids of requeued jobs if the engine has no workflows, so that they
/// don't prevent a copy. Real workflows are still refused because of their steps and signals.
fn without_workflow_extras<'r>(engine: &impl Engine, records: &'r [Record]) -> Cow<'r, [Record]> {
    if engine.has_runs() {
        return Cow::Borrowed(records);
    }
    let convert = |record| match record {
        Record::ExtendedJob(mut job)
            if job.run_id.is_some() && (job.is_plain_requeue || job.state.is_kept()) =>
        {
            job.run_id = None;
            job.is_plain_requeue = false;
            Record::from(*job)
        }
        other => other,
    };
    let kept = records.iter().filter(|record| salt_in(record).is_none());
    kept.cloned().map(convert).collect()
}

const LACKS_FAN_INS: &str = "the engine lacks fan-ins, see `FanIns::has_fan_ins`";

/// Rejects records that the engine can't store without losing data.
fn check_storable<E: Engine>(engine: &E, record: &Record) -> Result<()> {
    let reason = match record {
        _ if !engine.imports(record) => {
            "the engine lacks support for this kind of record, see `Transfer::imports`"
        }
        Record::Job(job) | Record::ExtendedJob(job) if !is_valid_history(&job.errors) => {
            "`errors` can have at most 5 entries, with messages of at most 500 characters and no NUL"
        }
        Record::DeathNotices(_) if !engine.has_death_notices() => {
            "the engine lacks dead job notices, see `Operate::has_death_notices`"
        }
        Record::FanIn(_) | Record::EndedMember(_) if !engine.has_fan_ins() => LACKS_FAN_INS,
        Record::ExtendedJob(job) if job.has_fan_in() && !engine.has_fan_ins() => LACKS_FAN_INS,
        Record::ExtendedJob(job)
            if job.has_fan_in() && job.unique_key.is_some()
                || job.member_of.and(job.fan_in).is_some() && job.compensates().is_none() =>
        {
            "a job has at most one of `unique_key`, `member_of` and `fan_in`, unless it is a compensation"
        }
        Record::EndedMember(member)
            if member.end == MemberEnd::Done && member.payload.is_some()
                || member.end != MemberEnd::Done && member.output.is_some() =>
        {
            "a fan-in member can have an output only if it is done, and a payload only if it is \
             not"
        }
        _ if needs_workflows(record) && !engine.has_runs() => LACKS_RUNS,
        Record::Step(step) if !is_consistent(step) => {
            "`number` must be at least 1, a plain step needs `ended_at`, `deadline` must be set \
             for waits only, and `fan_in` for joins only; a retried, failed or cancelled step \
             needs a `value`, and a compensation's must describe a job"
        }
        Record::Job(job) if job.has_fan_in() || job.run_id.is_some() => {
            "a fan-in or workflow job must have the kind `extended_job`"
        }
        Record::Policy { policy, .. }
            if policy.group_rate.is_some() && !engine.has_group_rates() =>
        {
            "the engine lacks per-group rate limits, see `Policies::has_group_rates`"
        }
        Record::Schedule(schedule) if schedule.is_extended() => {
            "a cron or paused schedule must have the kind `extended_schedule`"
        }
        Record::Schedule(schedule)
        | Record::ExtendedSchedule(schedule)
        | Record::ScheduleWithRules(schedule) => {
            return crate::scheduler::check_storable(engine, schedule);
        }
        Record::Job(job)
            if job.group.is_some() || job.state == JobState::Waiting || job.state.is_kept() =>
        {
            "a grouped or done job must have the kind `extended_job`"
        }
        Record::ExtendedJob(job)
            if job.state == JobState::Waiting && job.group.is_none() && job.fan_in.is_none() =>
        {
            "a waiting job must have a group or be a fan-in's follow-up"
        }
        Record::ExtendedJob(job)
            if job.state.is_kept() && job.done_at.and(job.kept_until).is_none() =>
        {
            "a done job must have `done_at` and `kept_until`"
        }
        Record::Key(key)
            if !engine.has_policies()
                && key.next_run.as_ref().is_some_and(|job| job.group.is_some()) =>
        {
            "the engine lacks groups, see `Policies::has_policies`"
        }
        _ => return Ok(()),
    };
    let fields = serde_json::to_value(record).unwrap_or_default();
    Err(Error::InvalidArgument {
        argument: "records",
        value: format!("of the kind {}", fields["record"]),
        reason: reason.into(),
    })
}

fn needs_workflows(record: &Record) -> bool {
    match record {
        Record::ExtendedJob(job) => {
            job.run_id.is_some()
                || job.state == JobState::Cancelled
                || job.member_of.and(job.fan_in).is_some()
        }
        Record::FanIn(fan_in) => fan_in.run_id.is_some(),
        Record::Policy { policy, .. } => policy.needs_workflows(),
        Record::Step(_) | Record::Signal(_) => true,
        _ => false,
    }
}

fn is_valid_history(errors: &[JobError]) -> bool {
    let is_valid = |error: &JobError| {
        let mut texts = error.worker.iter().chain([&error.message]);
        error.message.chars().count() <= JobError::MAX_CHARS
            && texts.all(|text| !text.contains('\0'))
    };
    errors.len() <= JobError::MAX_ENTRIES && errors.iter().all(is_valid)
}

fn is_consistent(step: &Step) -> bool {
    let has_ended = step.ended_at.is_some();
    let has_value = step.value.is_some();
    let is_plain = step.deadline.is_none() && step.fan_in.is_none() && has_ended;
    let is_timer = step.deadline.is_some() && step.fan_in.is_none();
    let fits_kind = match step.kind {
        StepKind::Step => is_plain,
        StepKind::Failed => is_plain && has_value,
        StepKind::Compensation => {
            is_plain && matches!(step.value_as::<Compensation>(), Ok(Some(_)))
        }
        StepKind::Pivot => step.deadline.or(step.fan_in).is_none() && has_ended == has_value,
        StepKind::Sleep | StepKind::Signal => is_timer,
        StepKind::Retry => is_timer && has_value && !has_ended,
        StepKind::Join => step.deadline.is_some() && step.fan_in.is_some(),
        StepKind::Cancelled => step.deadline.is_some() && has_value && has_ended,
    };
    (step.number >= 1 || UnfinishedSteps::of(step).is_some()) && fits_kind
}

fn salt_in(record: &Record) -> Option<i64> {
    match record {
        Record::StepKeySalt { salt } => Some(*salt),
        _ => None,
    }
}

impl<E: Engine> Import<E> {
    /// Writes records.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidName`] if a record contains an invalid name.
    /// - [`Error::InvalidArgument`] if the engine doesn't support a record's kind or a schedule's
    ///   options, if the records would change the step keys of a database that has had jobs, or if
    ///   a [`Record::StepKeySalt`] isn't the import's first record.
    /// - [`Error::Database`] if the write fails. Some records may have been stored. Retry with the
    ///   same records.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, some records may have been stored. Retry with the same records.
    pub async fn write(&self, records: &[Record]) -> Result<()> {
        let records = &*with_real_times(without_workflow_extras(self.store.engine(), records));
        for record in records {
            check_names(record)?;
            check_storable(self.store.engine(), record)?;
        }
        locked(&self.written).check_compensations(records)?;
        let Some(first) = records.first() else {
            return Ok(());
        };
        let salt = self.set_salt(salt_in(first)).await?;
        if let Some(late) = records
            .iter()
            .filter_map(salt_in)
            .find(|&other| Some(other) != salt)
        {
            return Err(Error::InvalidArgument {
                argument: "records",
                value: format!("the salt {late}"),
                reason: "it would change the step keys of earlier records, so it must come first"
                    .into(),
            });
        }
        yield_between_chunks().await;
        self.store
            .engine_if_open()?
            .import(Scope::AutoCommit, records)
            .await?;
        let mut written = locked(&self.written);
        records
            .iter()
            .for_each(|record| written.add(record, &self.target.mark));
        Ok(())
    }

    /// Completes the import, leaving the database ready for normal use.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidArgument`] if the export was truncated in the middle of a stream.
    /// - [`Error::Database`] if the database call fails.
    ///
    /// To resume after an error, call [`Store::import`] again with the same name.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the import may or may not have been completed.
    pub async fn finish(self) -> Result<()> {
        let engine = self.store.engine_if_open()?;
        let written = std::mem::take(&mut *locked(&self.written));
        written.check()?;
        engine
            .pause_queue(&self.target.mark, written.has_mark)
            .await
            .map(drop)
    }

    /// See [`Target::set_salt`].
    pub(super) async fn set_salt(&self, salt: Option<i64>) -> Result<Option<i64>> {
        let engine = self.store.engine_if_open()?;
        let salt = salt.filter(|_| engine.has_runs());
        if let Some(salt) = salt {
            check_storable(engine, &Record::StepKeySalt { salt })?;
        }
        self.target.set_salt(engine, salt).await
    }

    /// Returns the last offset of each stream.
    pub(super) async fn heads(&self) -> Result<BTreeMap<String, i64>> {
        let engine = self.store.engine_if_open()?;
        let mut heads = BTreeMap::new();
        loop {
            let last = heads
                .last_key_value()
                .map_or("", |(name, _): (&String, _)| name);
            let page = engine.list_streams(last, PAGE).await?;
            if page.is_empty() {
                return Ok(heads);
            }
            heads.extend(page.into_iter().map(|stream| (stream.name, stream.head)));
            yield_between_chunks().await;
        }
    }
}
