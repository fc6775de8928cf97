//! The registry of pending `Queue::wait` calls. See `policy/wait.rs`.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use tokio::sync::oneshot;

/// Pending calls by queue name. A queue has an entry for as long as its watcher task runs.
#[derive(Debug, Default)]
pub(crate) struct Waiters(pub(crate) Mutex<HashMap<Arc<str>, Vec<Waiter>>>);

/// One pending call. Dropping this wakes the call, which then rereads its job.
#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) job: i64,
    pub(crate) wake: oneshot::Sender<()>,
}
