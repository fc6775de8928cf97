//! The result of a bulk operation, and the words that both tools use for it.

use std::collections::BTreeMap;

use alkstore::__tools::{Action, SkipReason, Totals};
use alkstore::{CancelCursor, Job};
use serde::{Deserialize, Serialize};

use super::{ErrorTexts, Plan};
use crate::{repair, sagas};

const PAUSE_FIRST: &str = "Pause the queue first. Until then this cancel is refused, because it would also delete the \
     jobs that move up into this state.";
const HISTORY: &str = "Their outputs, steps and signals are deleted too, and `wait` will find nothing. Their keys stay reserved; \
     free one with --free-key.";
const ASK_WHY: &str = "See `alkstore why` or each job's page for what to do.";

/// The serialized fields add up over the requests of one operation.
#[derive(Default, Serialize, Deserialize)]
pub struct Report {
    pub totals: Totals,
    /// Includes requeued plain jobs, which look like workflows in a list.
    pub workflows: u64,
    pub sagas: sagas::Counts,
    /// Changed workflows that will only replay a stored failure.
    pub replays_failure: u64,
    /// Selected jobs that failed to decode a step's value or a signal.
    #[serde(default)]
    pub wrong_values: u64,
    /// The jobs that a dry run would change.
    #[serde(default)]
    pub plan: Plan,
    /// Their errors.
    #[serde(default)]
    pub errors: ErrorTexts,
    /// Whether sagas in doubt are deleted too, which only a purge by id does.
    #[serde(skip)]
    pub deletes_in_doubt: bool,
    /// Whether the jobs are done and cancelled ones.
    #[serde(skip)]
    pub is_history: bool,
    /// The skipped jobs, without those that we spared on purpose.
    #[serde(skip)]
    pub missed: u64,
    #[serde(skip)]
    pub needs_pause: bool,
    #[serde(skip)]
    pub has_death_handler: bool,
    /// When the last of the selected jobs died.
    #[serde(skip)]
    pub latest_death: Option<i64>,
    /// Previews of the first changed jobs.
    #[serde(skip)]
    pub examples: Vec<Job>,
    /// The replacements of the jobs that were selected by id.
    #[serde(skip)]
    pub new_ids: BTreeMap<i64, i64>,
    #[serde(skip)]
    pub next: Option<CancelCursor>,
}

impl Report {
    /// Adds a selected job to the counts for the warnings, and to `latest_death`.
    pub fn count(&mut self, job: &Job) {
        self.workflows = self.workflows.saturating_add(job.run_id.is_some().into());
        self.sagas.add(job);
        self.latest_death = self.latest_death.max(job.died_at);
        let is_wrong = job
            .last_error
            .as_ref()
            .is_some_and(|error| error.contains(repair::WRONG_VALUE));
        self.wrong_values = self.wrong_values.saturating_add(is_wrong.into());
    }

    /// Returns a dry run's errors with their counts, unless its examples show every job.
    pub fn error_counts(&self) -> Vec<(String, u64)> {
        match self.totals.changed {
            total if total > self.examples.len() as u64 => self.errors.rows(total),
            _ => Vec::new(),
        }
    }

    /// Returns how many jobs were changed or skipped.
    pub fn matched(&self) -> u64 {
        let skipped = self.totals.skipped.values().map(|jobs| jobs.count);
        skipped.fold(self.totals.changed, u64::saturating_add)
    }

    /// Returns how many more jobs would be selected if their risks were accepted.
    pub fn risky(&self) -> u64 {
        let risky = (self.totals.skipped.iter()).filter(|(reason, _)| reason.is_risk());
        risky.fold(0, |sum, (_, jobs)| sum.saturating_add(jobs.count))
    }

    /// Like [`describe`], but also fits a purge of history.
    pub fn describe(&self, reason: SkipReason) -> (&'static str, Option<&'static str>) {
        match reason {
            SkipReason::NotDead if self.is_history => ("not in this queue's history", None),
            _ => describe(reason),
        }
    }

    /// Returns what to know before going ahead.
    pub fn warnings(&self, action: Action) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.needs_pause.then(|| PAUSE_FIRST.to_owned()));
        match action {
            Action::Purge if self.is_history && self.totals.changed > 0 => {
                warnings.push(HISTORY.to_owned())
            }
            Action::Cancel | Action::Purge => {
                warnings.extend(self.sagas.deletion_warnings(self.deletes_in_doubt));
            }
            Action::Requeue => warnings.extend(self.sagas.requeue_warning()),
            Action::RunNow | Action::Restart => {}
        }
        if action == Action::Requeue && self.wrong_values > 0 {
            warnings.push(format!(
                "Workflows that got a value of the wrong type: {}. Unless their handler has changed, they will fail again. {ASK_WHY}",
                self.wrong_values
            ));
        }
        let others = self.workflows.saturating_sub(self.sagas.owing);
        if action == Action::Cancel && others > 0 {
            let workflows = if self.sagas.owing > 0 {
                "Other workflows"
            } else {
                "Workflows"
            };
            warnings.push(format!(
                "{workflows} or requeued jobs among them: {others}. A deleted workflow runs no clean-up, \
                 and its children keep running. To let it clean up, request cancellation instead."
            ));
        }
        // If the jobs were spared, their reason has said so.
        if self.has_death_handler && !self.totals.skipped.contains_key(&SkipReason::DeathHandler) {
            warnings.push(repair::DEATH_HANDLER.to_owned());
        }
        warnings
    }
}

/// Returns an action's verb and its past tense. The past tense is also a key in the CLI's JSON.
pub fn verbs(action: Action) -> (&'static str, &'static str) {
    match action {
        Action::Cancel => ("Cancel", "Cancelled"),
        Action::RunNow => ("End the backoff of", "Ended the backoff of"),
        Action::Requeue => ("Requeue", "Requeued"),
        Action::Restart => ("Restart", "Restarted"),
        Action::Purge => ("Delete", "Purged"),
    }
}

/// Returns a text that fits after "12 skipped: ", and what to do about it. The first is also a key in the CLI's JSON.
pub fn describe(reason: SkipReason) -> (&'static str, Option<&'static str>) {
    match reason {
        SkipReason::Busy => (
            "stayed locked or kept changing",
            Some("To include them, run this again."),
        ),
        SkipReason::NotDelayed => ("already due, running or changed in the meantime", None),
        SkipReason::NotDead => ("no longer dead", None),
        SkipReason::KeyIsTaken => (
            "another job has the same unique key",
            Some(
                "A key's jobs are retried one at a time, oldest first. If these are still needed, run this again once the other job with that key has finished or been deleted.",
            ),
        ),
        SkipReason::Superseded => (
            "a newer job with the same unique key has succeeded",
            Some("Such a job could repeat that work. Delete it, or requeue it by its id."),
        ),
        SkipReason::RolledBack => (
            "rolled back, and can't run again",
            Some("Delete these, and start new workflows if the work is still needed."),
        ),
        SkipReason::InDoubt => (
            "in doubt",
            Some(
                "Such a workflow's point of no return may have taken effect. Let it finish if it is live. If it is dead, check that step, then requeue or delete the workflow by its id or from its page.",
            ),
        ),
        SkipReason::RefusedSuccess => (
            "returned `Ok` without a point of no return",
            Some(
                "Such a workflow may have done its work. See `alkstore why` or its page before you requeue or purge it by id.",
            ),
        ),
        SkipReason::CancelledChild => (
            "its parent was rolled back or is being cancelled",
            Some(
                "Such a child could take effect after the compensations. Delete it, unless it has clean-up to do.",
            ),
        ),
        SkipReason::CalledChild => (
            "the workflow that called it gets its failure",
            Some("That workflow may have done the work in another way."),
        ),
        SkipReason::KeyWasReused => (
            "another job may have had its unique key since",
            Some("That job may have done the same work."),
        ),
        SkipReason::DeathHandler => (
            "the queue has a death handler",
            Some(
                "That handler may already have acted on such a job, for example with a refund. Running the job again doesn't undo that.",
            ),
        ),
        SkipReason::Compensation => ("a compensation, which can only be cancelled by id", None),
        SkipReason::DeadCompensation => (
            "a compensation, which can only be deleted by id",
            Some(
                "Fix the cause and requeue it. If you delete it, you must undo its step's effect yourself.",
            ),
        ),
        SkipReason::NoFailedStep => (
            "no failed step to restart from",
            Some("Requeue these instead."),
        ),
        SkipReason::NeedsReview => (
            "not safe to restart in bulk, so check each one that stays dead",
            Some(ASK_WHY),
        ),
        SkipReason::Refused => ("can't be restarted from the failed step", Some(ASK_WHY)),
    }
}
