//! The warning that a requeue only replays a workflow's failed step.

use alkstore::{BoxedStore, Count, Job};

use super::arguments::Selection;
use super::shell::quote;
use crate::{Result, outages, output, sagas};

/// Each workflow costs a query, and a lower bound is enough for a warning.
const MAX_WORKFLOWS: usize = 1000;

/// The first workflows among the dead jobs that a requeue selects.
#[derive(Default)]
pub(crate) struct Replays {
    workflows: Vec<Job>,
    is_more: bool,
}

impl Replays {
    pub(crate) fn add(&mut self, job: &Job) {
        // A saga that was rolled back can't be restarted, and has its own warning.
        if job.run_id.is_none() || sagas::is_rolled_back(job) {
            return;
        }
        if self.workflows.len() < MAX_WORKFLOWS {
            self.workflows.push(output::summary(job.clone()));
        } else {
            self.is_more = true;
        }
    }

    /// Says how many of the workflows died of a failed step, and how to repair them.
    pub(crate) async fn warning(
        &self,
        store: &BoxedStore,
        selection: &Selection,
    ) -> Result<Option<String>> {
        let mut count = Count {
            at_least: 0,
            is_more: self.is_more,
        };
        for job in &self.workflows {
            let steps = store.steps(job).await?;
            count.at_least += u64::from(outages::failed_step(job, &steps).is_some());
        }
        if count.at_least == 0 {
            return Ok(None);
        }
        let when = if selection.yes {
            "Once they have died again"
        } else {
            "Instead"
        };
        let queue = quote(&selection.queue);
        let filter = selection
            .error
            .as_deref()
            .map_or(String::new(), |text| format!(" --error={}", quote(text)));
        Ok(Some(format!(
            "Workflows that died of a failed step: {count}. A requeue replays the stored failure \
             without trying the step again. {when}, run: alkstore restart {queue} --failed{filter}"
        )))
    }
}
