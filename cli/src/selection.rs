//! Selecting and counting the jobs for a bulk cancel.

use alkstore::Job;

use crate::output;

/// The number of jobs that a dry run lists.
const MAX_EXAMPLES: usize = 10;

#[derive(Clone, Copy)]
pub(crate) struct Filter<'a> {
    pub(crate) group: Option<&'a str>,
    /// Text that the last error must contain.
    pub(crate) error: Option<&'a str>,
}

impl Filter<'_> {
    pub(crate) fn matches(self, job: &Job) -> bool {
        let error = job.last_error.as_deref().unwrap_or_default();
        self.group
            .is_none_or(|group| job.group.as_deref() == Some(group))
            && self.error.is_none_or(|text| error.contains(text))
    }
}

/// What a dry run has found.
#[derive(Default)]
pub(crate) struct Matches {
    /// Includes requeued plain jobs, which look like workflows in a list.
    pub(crate) workflows: u64,
    pub(crate) examples: Vec<Job>,
}

impl Matches {
    pub(crate) fn add(&mut self, job: &Job) {
        self.workflows = self.workflows.saturating_add(job.run_id.is_some().into());
        if self.examples.len() < MAX_EXAMPLES {
            self.examples.push(output::preview(job.clone()));
        }
    }

    pub(crate) fn warning(&self) -> Option<String> {
        (self.workflows > 0).then(|| {
            format!(
                "Workflows or requeued jobs among them: {}. A deleted workflow runs no clean-up, \
                 and its children keep running. To let it clean up, request cancellation instead.",
                self.workflows
            )
        })
    }
}
