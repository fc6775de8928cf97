//! Selecting and counting the jobs for a bulk cancel.

use alkstore::{BoxedEngine, Job, JobState, Queue};

use crate::{output, sagas};

/// The number of jobs that a dry run lists.
const MAX_EXAMPLES: usize = 10;

#[derive(Clone, Copy)]
pub struct Filter<'a> {
    pub group: Option<&'a str>,
    /// Text that the last error must contain.
    pub error: Option<&'a str>,
}

impl Filter<'_> {
    pub fn matches(self, job: &Job) -> bool {
        let error = job.last_error.as_deref().unwrap_or_default();
        self.group
            .is_none_or(|group| job.group.as_deref() == Some(group))
            && self.error.is_none_or(|text| error.contains(text))
    }
}

/// What a dry run has found.
#[derive(Default)]
pub struct Matches {
    /// Includes requeued plain jobs, which look like workflows in a list.
    pub workflows: u64,
    pub sagas: sagas::Counts,
    pub examples: Vec<Job>,
}

impl Matches {
    pub fn add(&mut self, job: &Job) {
        self.workflows = self.workflows.saturating_add(job.run_id.is_some().into());
        self.sagas.add(job);
        if self.examples.len() < MAX_EXAMPLES {
            self.examples.push(output::preview(job.clone()));
        }
    }

    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.sagas.deletion_warnings();
        let others = self.workflows.saturating_sub(self.sagas.owing);
        let workflows = if self.sagas.owing > 0 {
            "Other workflows"
        } else {
            "Workflows"
        };
        if others > 0 {
            warnings.push(format!(
                "{workflows} or requeued jobs among them: {others}. A deleted workflow runs no clean-up, \
                 and its children keep running. To let it clean up, request cancellation instead."
            ));
        }
        warnings
    }
}

/// Warns if [`alkstore::BulkCancel::state`] would require a pause, which a dry run doesn't check.
pub async fn pause_warning(
    queue: &Queue<BoxedEngine>,
    state: Option<JobState>,
) -> alkstore::Result<Option<&'static str>> {
    const WARNING: &str = "Pause the queue first. Until then this cancel is refused, because it \
         would also delete the jobs that move up into this state.";
    let needs_pause = match state {
        Some(JobState::Processing) => true,
        Some(JobState::Pending) => !queue
            .jobs(JobState::Waiting, None, 1)
            .await?
            .jobs
            .is_empty(),
        _ => false,
    };
    Ok((needs_pause && !queue.is_paused().await?).then_some(WARNING))
}
