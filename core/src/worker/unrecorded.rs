//! Attempt counts that wait for the [recorder](super::maintenance::activity).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use super::summary::End;
use crate::engine::{AttemptCounts, locked};

/// Attempt counts that haven't been written yet.
#[derive(Debug, Default)]
pub(crate) struct Unrecorded {
    pub(super) queues: Mutex<BTreeMap<Arc<str>, AttemptCounts>>,
    pub(super) first_added: Notify,
}

impl Unrecorded {
    pub(crate) fn add(&self, queue: &Arc<str>, end: End) {
        let attempt = match end {
            End::Done => AttemptCounts::new(1, 0, 0),
            End::Retried => AttemptCounts::new(0, 1, 0),
            End::Dead => AttemptCounts::new(0, 0, 1),
            End::Snoozed | End::Cancelled => AttemptCounts::default(),
            End::Released | End::Lost | End::Stopped => return,
        };
        self.add_counts(queue, attempt);
    }

    /// Shows the worker as active although no attempt has ended, as during a long workflow.
    pub(crate) fn touch(&self, queue: &Arc<str>) {
        self.add_counts(queue, AttemptCounts::default());
    }

    fn add_counts(&self, queue: &Arc<str>, attempt: AttemptCounts) {
        let mut queues = locked(&self.queues);
        if queues.is_empty() {
            self.first_added.notify_one();
        }
        *queues.entry(Arc::clone(queue)).or_default() += attempt;
    }
}
