//! Changing many of a queue's jobs in short transactions.
//!
//! The library, the CLI and the dashboard all cancel, requeue, restart, run and purge jobs through [`Bulk`]. It pages
//! through the lists that can hold such jobs, and its caller chooses from each page. A [cursor](CancelCursor) lets
//! another call continue.
//!
//! # Invariants
//!
//! - No job is changed twice, even if it fails again during the operation.
//! - Every chosen job is counted as changed, or as skipped for a reason.
//! - The rules for [sparing] jobs apply to every caller, except for jobs that an operator has named by id.

mod actions;
mod cursor;
mod oldest;
mod sparing;
mod totals;

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use super::jobs::JobCursor;
use super::restart::live::is_retrying;
use crate::engine::operate::lacks_erasure;
use crate::engine::workflow::lacks_runs;
use crate::engine::{Engine, Job, JobState, Scope};
use crate::error::{Error, Result};
use crate::queue::Queue;
use crate::runtime::yield_between_chunks;
use crate::saga::rules::Phase;
pub use cursor::CancelCursor;
pub use sparing::{SpareReason, Spared};
pub use totals::{SkipReason, Skipped, Totals};

/// A page ends early once it reaches this size.
const PAGE_BYTES: usize = 1 << 20;
/// Long enough for a claim or an ack to release its row locks.
const WAIT_FOR_LOCKS: Duration = Duration::from_millis(100);

/// What to do with the chosen jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Deletes live jobs.
    Cancel,
    /// Ends the delays of jobs that have run before.
    RunNow,
    /// Requeues dead jobs.
    Requeue,
    /// Restarts dead and retrying workflows from a failed `try_step`.
    Restart,
    /// Deletes dead jobs, or [history](BulkOpts::is_history).
    Purge,
}

impl Action {
    fn states(self) -> &'static [JobState] {
        use JobState::{Dead, Pending, Processing, Waiting};
        match self {
            // Waiting jobs come first, so that cancelling a group's head or a fan-in's members doesn't start
            // the jobs behind them.
            Self::Cancel => &[Waiting, Pending, Processing],
            Self::RunNow => &[Pending, Waiting],
            Self::Requeue | Self::Purge => &[Dead],
            Self::Restart => &[Dead, Pending, Waiting],
        }
    }

    /// Jobs per page, and so per transaction. On SQLite, other writers wait for at most one page.
    fn page_size(self) -> usize {
        if self == Self::Cancel { 500 } else { 100 }
    }
}

/// The options of a bulk operation.
#[derive(Debug, Clone, Copy)]
pub struct BulkOpts {
    /// What to do.
    pub action: Action,
    /// Whether to only count.
    pub is_dry_run: bool,
    /// The most jobs to change, including those of earlier calls.
    pub limit: u64,
    /// The most pages to read in this call.
    pub max_pages: u64,
    /// For a cancel, the only state to examine.
    pub state: Option<JobState>,
    /// For a purge, whether to examine done and cancelled jobs instead of dead ones.
    pub is_history: bool,
    /// For a requeue, how long the new jobs keep retrying.
    pub retry_for: Option<Duration>,
    /// For a requeue or restart, whether to include the jobs that others may have moved on without.
    pub accepts_risks: bool,
    /// Where an earlier call has stopped.
    pub resume: Option<CancelCursor>,
}

impl BulkOpts {
    /// Returns the options that apply `action` to all chosen jobs.
    #[must_use]
    pub fn new(action: Action) -> Self {
        Self {
            action,
            is_dry_run: false,
            limit: u64::MAX,
            max_pages: u64::MAX,
            state: None,
            is_history: false,
            retry_for: None,
            accepts_risks: false,
            resume: None,
        }
    }

    /// Returns whether claims would replace the cancelled jobs with those behind them, unless the
    /// queue is paused first.
    pub async fn needs_pause<E: Engine>(&self, queue: &Queue<E>) -> Result<bool> {
        let may_refill = match self.state {
            Some(JobState::Processing) => true,
            Some(JobState::Pending) => !queue
                .jobs(JobState::Waiting, None, 1)
                .await?
                .jobs
                .is_empty(),
            _ => false,
        };
        Ok(may_refill && !queue.is_paused().await?)
    }

    fn states(&self) -> &'static [JobState] {
        match self.action {
            Action::Purge if self.is_history => &[JobState::Done, JobState::Cancelled],
            action => action.states(),
        }
    }

    async fn check<E: Engine>(&self, queue: &Queue<E>) -> Result<()> {
        let refuse = |argument, value: String, reason: &'static str| {
            Err(Error::InvalidArgument {
                argument,
                value,
                reason: reason.into(),
            })
        };
        let state = || {
            self.state
                .map(|state| state.to_string())
                .unwrap_or_default()
        };
        if self
            .state
            .is_some_and(|state| !Action::Cancel.states().contains(&state))
        {
            return refuse(
                "state",
                state(),
                "only waiting, pending and processing jobs can be cancelled",
            );
        }
        if let Some(time) = self.retry_for.filter(Duration::is_zero) {
            return refuse(
                "retry_for",
                format!("{time:?}"),
                "it must be longer than zero",
            );
        }
        if !queue.engine_if_open()?.has_runs()
            && !matches!(self.action, Action::Requeue | Action::Purge)
        {
            return Err(lacks_runs());
        }
        if self.is_history && !queue.engine_if_open()?.has_erasure() {
            return Err(lacks_erasure());
        }
        if !self.is_dry_run && self.needs_pause(queue).await? {
            return refuse(
                "state",
                state(),
                "pause the queue first, or the jobs that move up into this state would be cancelled too",
            );
        }
        if let Some(cursor) = self
            .resume
            .filter(|cursor| cursor.is_dry_run != self.is_dry_run)
        {
            return refuse(
                "cursor",
                cursor.to_string(),
                "a dry run and a real one can't share a cursor",
            );
        }
        Ok(())
    }
}

/// The caller's decision about a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Choice {
    /// The job isn't selected.
    Ignore,
    /// Apply the action, unless the job must be spared.
    Change,
    /// Apply the action, because an operator has named the job by its id.
    Force,
    /// The job is selected, but must be left alone. Unless it would be spared anyway, it is counted with this
    /// reason, if any.
    Leave(Option<SkipReason>),
}

impl From<bool> for Choice {
    fn from(is_selected: bool) -> Self {
        if is_selected {
            Self::Change
        } else {
            Self::Ignore
        }
    }
}

/// What became of a selected job, or would in a dry run.
#[derive(Debug)]
pub struct Handled {
    /// The job before the change.
    pub job: Job,
    /// A change has the id of the job's replacement, if there is one.
    pub outcome: Result<Option<i64>, SkipReason>,
    /// Whether the action was tried. It isn't for jobs that are spared or left.
    pub was_tried: bool,
}

/// A bulk operation in progress. Pass each [page](Self::next_page) to [`Bulk::apply`].
#[derive(Debug)]
pub struct Bulk<'q, E> {
    /// The counts so far. A cursor only carries `changed`, so a caller that resumes must restore the rest.
    pub totals: Totals,
    queue: &'q Queue<E>,
    opts: BulkOpts,
    cursor: CancelCursor,
    pages: u64,
    is_finished: bool,
    /// Only known for requeues and restarts.
    has_death_handler: bool,
    /// The jobs that this call has spared. A cancel keeps only those of its latest pass.
    spared: BTreeMap<i64, SpareReason>,
    /// The unique keys whose further jobs must stay dead, so that they don't overtake an earlier one.
    blocked_keys: HashSet<String>,
    /// The sorted ids that [`Bulk::narrow_to_lowest_ids`] has chosen.
    only_ids: Option<Vec<i64>>,
}

impl<'q, E: Engine> Bulk<'q, E> {
    /// Validates the options.
    pub async fn start(queue: &'q Queue<E>, opts: BulkOpts) -> Result<Self> {
        opts.check(queue).await?;
        let engine = queue.engine_if_open()?;
        let mut cursor = opts.resume.unwrap_or(CancelCursor::new(opts.is_dry_run));
        match opts.action {
            _ if opts.resume.is_some() => {}
            Action::Cancel => cursor.last_id = engine.last_ids().await?.job,
            Action::RunNow | Action::Restart => {
                cursor.started_at = Some(engine.read_clock(Scope::AutoCommit).await?)
            }
            // Otherwise a busy queue's new history could keep the purge going.
            Action::Purge if opts.is_history => cursor.last_id = engine.last_ids().await?.job,
            Action::Requeue | Action::Purge => {}
        }
        let totals = Totals {
            changed: cursor.changed,
            ..Totals::default()
        };
        let has_death_handler = matches!(opts.action, Action::Requeue | Action::Restart)
            && (engine.list_death_notices().await?.iter())
                .any(|notices| *notices.queue == **queue.shared_name());
        Ok(Self {
            totals,
            has_death_handler,
            queue,
            opts,
            cursor,
            pages: 0,
            is_finished: false,
            spared: BTreeMap::new(),
            blocked_keys: HashSet::new(),
            only_ids: None,
        })
    }

    /// Returns where to continue, unless the operation has finished.
    #[must_use]
    pub fn next(&self) -> Option<CancelCursor> {
        (!self.is_finished).then_some(self.cursor)
    }

    /// Returns whether this requeues or restarts the jobs of a queue with a death handler.
    #[must_use]
    pub fn has_death_handler(&self) -> bool {
        self.has_death_handler
    }

    /// Returns how many of the chosen jobs couldn't be changed. A cancel counts only its latest pass.
    #[must_use]
    pub fn missed(&self) -> u64 {
        self.cursor.skipped
    }

    /// Returns the jobs that were spared, in the order of their ids.
    pub(super) fn spared(&self) -> Vec<Spared> {
        let jobs = self.spared.iter();
        jobs.map(|(&id, &reason)| Spared { id, reason }).collect()
    }

    /// Reads the next jobs to choose from. Returns `None` at the end, or after the last page that is allowed.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Job>>> {
        let BulkOpts {
            action,
            is_dry_run,
            limit,
            max_pages,
            ..
        } = self.opts;
        while self.cursor.changed < limit {
            match self.opts.states().get(self.cursor.list).copied() {
                Some(state) if self.opts.state.is_some_and(|wanted| wanted != state) => {
                    self.cursor.advance(None)
                }
                Some(_) if self.pages == max_pages => return Ok(None),
                Some(state) => return self.read(state).await.map(Some),
                None if action == Action::Cancel
                    && !is_dry_run
                    && self.cursor.needs_another_pass() =>
                {
                    if self.cursor.skipped > 0 {
                        tokio::time::sleep(WAIT_FOR_LOCKS).await;
                    }
                    self.cursor.start_pass();
                    self.totals.skipped.clear();
                    self.spared.clear();
                }
                None => break,
            }
        }
        if self.cursor.changed >= limit {
            // The caller has all the changes that it asked for, so it needn't try the skipped jobs again.
            self.cursor.skipped = 0;
        }
        self.is_finished = true;
        Ok(None)
    }

    async fn read(&mut self, state: JobState) -> Result<Vec<Job>> {
        yield_between_chunks().await;
        let CancelCursor {
            after,
            last_id,
            started_at,
            ..
        } = self.cursor;
        let action = self.opts.action;
        // A backlog of new jobs has nothing to repair, so start after it.
        let first = match (action, state) {
            (Action::RunNow, JobState::Pending) => started_at.map(JobCursor::delayed_after),
            (Action::Restart, JobState::Pending) => Some(JobCursor::OPENED),
            _ => None,
        };
        let page = self
            .queue
            .jobs_within(state, after.or(first), action.page_size(), PAGE_BYTES)
            .await?;
        let mut jobs = page.jobs;
        // Dead jobs are ordered by id, and those that we requeue may keep making the list longer.
        let is_last = state == JobState::Dead && jobs.last().is_some_and(|job| job.id > last_id);
        self.cursor.advance(page.next.filter(|_| !is_last));
        self.pages += 1;

        jobs.retain(|job| job.id <= last_id);
        self.totals.examined = self.totals.examined.saturating_add(jobs.len() as u64);
        if let Some(ids) = &self.only_ids {
            jobs.retain(|job| ids.binary_search(&job.id).is_ok());
        }
        let has_run_since = |job: &Job| job.claimed_at > started_at;
        jobs.retain(|job| match action {
            Action::RunNow => job.claims > 0 && !has_run_since(job),
            Action::Restart if state != JobState::Dead => {
                job.run_id.is_some() && is_retrying(job) && !has_run_since(job)
            }
            _ => true,
        });
        Ok(jobs)
    }

    /// Changes the jobs that `choose` selects, up to the limit. Returns them, and the skipped ones.
    pub async fn apply(
        &mut self,
        page: Vec<Job>,
        choose: &mut (dyn FnMut(&Job) -> Choice + Send),
    ) -> Result<Vec<Handled>> {
        let mut handled = Vec::new();
        let mut page = page.into_iter();
        // Skipped jobs don't use up the limit, so that a locked job can't hide later ones.
        while page.len() > 0 && self.cursor.changed < self.opts.limit {
            let room = self.opts.limit - self.cursor.changed;
            let mut chosen = Vec::new();
            while (chosen.len() as u64) < room
                && let Some(job) = page.next()
            {
                let choice = choose(&job);
                let reason = match choice {
                    Choice::Ignore | Choice::Force => None,
                    Choice::Change => self.reason_to_spare(&job).await?,
                    Choice::Leave(reason) => self.reason_to_spare(&job).await?.or(reason),
                };
                if let Some(reason) = reason {
                    // A live saga's doubt usually ends soon, so another pass or another cancel may get it.
                    let is_missed = self.opts.action == Action::Cancel
                        && (choice, reason) == (Choice::Change, SkipReason::InDoubt);
                    self.count_skip(job.id, reason, is_missed);
                    if reason == SkipReason::KeyWasReused {
                        self.blocked_keys.extend(job.unique_key.clone());
                    }
                    handled.push(Handled {
                        job,
                        outcome: Err(reason),
                        was_tried: false,
                    });
                } else if matches!(choice, Choice::Change | Choice::Force) {
                    chosen.push(job);
                }
            }
            if chosen.is_empty() {
                break;
            }
            let outcomes = self.change(&chosen).await?;
            for (job, outcome) in chosen.into_iter().zip(outcomes) {
                match outcome {
                    Ok(new_id) => self.cursor.count_change(new_id),
                    Err(reason) => self.count_skip(job.id, reason, true),
                }
                handled.push(Handled {
                    job,
                    outcome,
                    was_tried: true,
                });
            }
        }
        self.totals.changed = self.cursor.changed;
        Ok(handled)
    }

    fn count_skip(&mut self, id: i64, reason: SkipReason, is_missed: bool) {
        self.cursor.skipped = self.cursor.skipped.saturating_add(is_missed.into());
        self.totals.skip(id, reason);
        self.spared
            .extend(SpareReason::of(reason).map(|reason| (id, reason)));
    }

    /// After a resume, finds the keys that earlier calls have skipped. A cursor has no room for them, so we read
    /// the jobs that are still dead between the first skipped one and the cursor.
    pub async fn recall_skipped_keys(
        &mut self,
        is_selected: &(dyn Fn(&Job) -> bool + Sync),
    ) -> Result<()> {
        let first = [SkipReason::KeyIsTaken, SkipReason::KeyWasReused]
            .iter()
            .filter_map(|reason| self.totals.skipped.get(reason)?.first_ids.first())
            .min();
        let (Action::Requeue, Some(first), Some(end)) =
            (self.opts.action, first, self.cursor.after)
        else {
            return Ok(());
        };
        let mut after = Some(JobCursor::dead_from(*first));
        while after.is_some_and(|after| after.id() < end.id()) {
            let page = self
                .queue
                .jobs_within(JobState::Dead, after, usize::MAX, PAGE_BYTES)
                .await?;
            let skipped = page.jobs.into_iter().filter(|job| {
                job.id <= end.id() && job.phase() != Phase::RolledBack && is_selected(job)
            });
            self.blocked_keys
                .extend(skipped.filter_map(|job| job.unique_key));
            after = page.next;
            yield_between_chunks().await;
        }
        Ok(())
    }
}
