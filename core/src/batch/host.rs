//! The mutexes, tasks and timers that batching uses. The loom tests replace this module with
//! `interleavings/host.rs` to control scheduling.

pub(super) use std::sync::Mutex;

pub(super) use tokio::runtime::Id;
pub(super) use tokio::time::{Instant, sleep, timeout_at};

use crate::background::Background;
pub(super) use crate::background::Spawner;
use crate::error::Result;
pub(super) use crate::runtime::locked;

pub(super) fn callers_runtime() -> Result<Spawner> {
    crate::runtime::current_runtime("the operation").map(Spawner::from)
}

pub(super) fn background_runtime(background: &Background) -> Result<Spawner> {
    background.spawner()
}
