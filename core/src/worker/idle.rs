//! `Worker::run_until_idle`. The [detector](super::idle_detector) finds out when the worker's loops have no work.

mod backlog;
mod lifecycle;

pub(super) use lifecycle::{final_result, run};
