//! Warning about a queue name that is probably wrong.
//!
//! Queues aren't registered, so every name is valid, and a command on the wrong one succeeds without any effect.

use alkstore::BoxedStore;
use alkstore::engine::{Operate as _, Policies as _};
use alkstore_diagnosis::label;

use super::arguments::Command;
use super::shell::quote;
use crate::Result;

/// Returns a warning if the command's queue has no jobs, and an outbox has the same name. `pause` and `resume` also
/// get one for any other unused name, because their output never shows that they had no effect.
pub(super) async fn check(store: &BoxedStore, command: &Command) -> Result<Option<String>> {
    let Some(name) = queue_of(command) else {
        return Ok(None);
    };
    let queue = label::to_stored(name);
    if has_jobs(store, &queue).await? {
        return Ok(None);
    }
    let activity = store.activity().await?;
    let had_worker = |stored: &str| {
        let label = label::from_stored(stored);
        activity
            .iter()
            .any(|one| label::from_activity(one) == label)
    };
    let outbox = label::stored_outbox(&queue);
    // A mistaken `pause outbox:NAME` leaves settings too, so they only count if the queue has had no worker.
    let is_outbox = had_worker(&outbox)
        || has_jobs(store, &outbox).await?
        || !had_worker(&queue) && has_settings(store, &outbox).await?;
    if is_outbox {
        return Ok(Some(format!(
            "warning: the queue {} has no jobs, but an outbox has the same name: did you mean {}?",
            quote(name),
            quote(&label::from_stored(&outbox))
        )));
    }
    let is_switch = matches!(command, Command::Pause { .. } | Command::Resume { .. });
    Ok((is_switch && !had_worker(&queue)).then(|| {
        format!(
            "note: {} has no jobs and no recent worker: is the name misspelled?",
            quote(name)
        )
    }))
}

async fn has_jobs(store: &BoxedStore, stored: &str) -> Result<bool> {
    let engine = store.engine();
    let counts = engine.count_jobs(&[stored], 1).await?;
    if (counts.iter()).any(|n| n.ready + n.delayed + n.processing + n.lapsed + n.dead > 0) {
        return Ok(true);
    }
    let counts = engine.count_policy_jobs(&[stored], 1).await?;
    Ok((counts.iter()).any(|n| n.opened + n.waiting + n.done + n.cancelled > 0))
}

/// Returns whether a queue is paused or has a policy.
async fn has_settings(store: &BoxedStore, stored: &str) -> Result<bool> {
    let counts = store.engine().count_jobs(&[stored], 1).await?;
    let policies = store.engine().count_policy_jobs(&[stored], 1).await?;
    Ok(counts.iter().any(|one| one.is_paused) || policies.iter().any(|one| !one.policy.is_empty()))
}

fn queue_of(command: &Command) -> Option<&str> {
    Some(match command {
        Command::Pause { queue } | Command::Resume { queue } | Command::Sweep { queue, .. } => {
            queue
        }
        Command::Why { queue, .. } | Command::Deaths { delete: queue } => queue.as_ref()?,
        Command::Job(address) => address.queue.as_ref()?,
        Command::Jobs(list) => &list.queue,
        Command::Enqueue(new) => &new.queue,
        Command::Signal(new) => &new.queue,
        Command::RequestCancel(request) => &request.queue,
        Command::RunNow(request) => &request.queue,
        Command::Restart(request) => &request.queue,
        Command::Requeue(request) => &request.selection.queue,
        Command::Purge(request) => &request.selection.queue,
        Command::Cancel(request) => &request.queue,
        Command::Policy(rules) => &rules.queue,
        _ => return None,
    })
}
