//! Keeps workflows running across a failover that loses their last step.
//!
//! The bank's handlers are so short that a failover would rarely keep a claim but lose a step made
//! under it. So one workflow in each client waits before its step until the standby is cut off, and
//! after its step until the failover.

use alkstore::{Job, QueueOpts, SECOND};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::bank::{LEASE_S, queue_opts};
use crate::client::pause;
use crate::journal::Note;

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Standby {
    InSync,
    AboutToLag,
    Lagging,
}

static STANDBY: Mutex<Standby> = Mutex::const_new(Standby::InSync);

/// Records the parent's announcement. Must be called outside the runtime.
pub(crate) fn announce(standby: Standby) {
    *STANDBY.blocking_lock() = standby;
}

pub(crate) async fn has_begun() -> bool {
    *STANDBY.lock().await == Standby::Lagging
}

/// Returns a new workflow's options. The usual lease would expire during the failover, and the
/// replay would hide a lost step.
pub(crate) async fn workflow_opts() -> QueueOpts {
    match *STANDBY.lock().await {
        Standby::AboutToLag => queue_opts().lease(15 * SECOND),
        _ => queue_opts(),
    }
}

/// Runs a step, and times it to be lost if the standby is about to lag and the job has a long lease.
pub(crate) async fn straddle<T>(job: &Job, step: impl Future<Output = T>) -> T {
    // The other workflows go on, or their backlog would stop new transfers.
    static CHOSEN: Mutex<()> = Mutex::const_new(());
    let Some(_chosen) = CHOSEN
        .try_lock()
        .ok()
        .filter(|_| job.visibility_timeout_s > LEASE_S)
    else {
        return step.await;
    };
    wait_while(Standby::AboutToLag).await;
    let result = step.await;
    wait_while(Standby::Lagging).await;
    result
}

async fn wait_while(standby: Standby) {
    if *STANDBY.lock().await == standby {
        Note::WaitsWhile(standby).send();
    }
    while *STANDBY.lock().await == standby {
        pause(10).await;
    }
}
