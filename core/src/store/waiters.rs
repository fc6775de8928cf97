//! The calls that wait for the end of a job.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use tokio::sync::oneshot;

/// The waiting calls of a store. A queue has an entry for as long as its task runs.
#[derive(Debug, Default)]
pub(crate) struct Waiters(pub(crate) Mutex<HashMap<Arc<str>, Vec<Waiter>>>);

/// A waiting call, which reads its job again when this is dropped.
#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) job: i64,
    pub(crate) wake: oneshot::Sender<()>,
}
