//! Selecting and counting the jobs for a bulk cancel.

use alkstore::Job;

use crate::output;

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
    pub examples: Vec<Job>,
}

impl Matches {
    pub fn add(&mut self, job: &Job) {
        self.workflows = self.workflows.saturating_add(job.run_id.is_some().into());
        if self.examples.len() < MAX_EXAMPLES {
            self.examples.push(output::preview(job.clone()));
        }
    }

    pub fn warning(&self) -> Option<String> {
        (self.workflows > 0).then(|| {
            format!(
                "Workflows or requeued jobs among them: {}. A deleted workflow runs no clean-up, \
                 and its children keep running. To let it clean up, request cancellation instead.",
                self.workflows
            )
        })
    }
}
