//! The `copy` command.

use std::time::Duration;

use alkstore::engine::{JobCounts, Operate as _};
use alkstore::{BoxedStore, Copied, Migrate};
use alkstore_diagnosis::label;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use tokio::task::spawn_blocking;

use super::arguments::{Copy, Database};
use super::terminal::{Output, without_secrets};
use super::{SUCCESS, open, permissions};
use crate::Result;

/// How often `--follow` polls for new events.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for running jobs to finish after pausing the queues.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn copy(database: &Database, copy: &Copy, output: &Output) -> Result<u8> {
    let from = open::existing(database, &copy.from).await?;
    let new_file = open::file_of(&copy.to).filter(|file| !file.exists());
    let to = open::open(database, &copy.to, Migrate::Apply).await?;
    if let Some(file) = new_file {
        permissions::restrict(&file, open::file_of(&copy.from).as_deref())?;
    }
    let progress = progress();
    let show = |copied: Copied| {
        let Copied {
            jobs,
            events,
            others,
            ..
        } = copied;
        progress.set_message(format!("{jobs} jobs, {events} events, {others} others"));
        progress.tick();
    };
    let mut copying = from.copy_to(&to, &without_secrets(&copy.from)).await?;
    let mut paused = if copy.follow {
        eprintln!("copying events: press Enter to pause the queues and copy the rest");
        let mut enter_pressed = std::pin::pin!(spawn_blocking(
            || std::io::stdin().read_line(&mut String::new())
        ));
        loop {
            copying.copy_events(show).await?;
            if tokio::time::timeout(FOLLOW_INTERVAL, &mut enter_pressed)
                .await
                .is_ok()
            {
                break;
            }
        }
        pause_all(&from).await?
    } else {
        Vec::new()
    };
    let copied = copying.finish(show).await?;
    for queue in &paused {
        to.engine().pause_queue(queue, false).await?;
    }
    // Queues paused by an earlier, interrupted copy can't be told apart from queues paused by an
    // operator. Leave both paused and list them for the user.
    let paused_in_target = queues(&to).await?;
    let paused_in_target = paused_in_target
        .iter()
        .filter(|(_, counts)| counts.is_paused);
    let mut paused_in_target =
        Vec::from_iter(paused_in_target.map(|(queue, _)| label::from_stored(queue)));
    paused_in_target.sort_unstable();
    paused.sort_unstable();
    let paused = Vec::from_iter(paused.iter().map(|queue| label::from_stored(queue)));
    progress.finish_and_clear();
    let jobs = copied.jobs;
    let events = copied.events;
    let others = copied.others;
    let summary = json!({
        "jobs": jobs,
        "events": events,
        "others": others,
        "paused": paused,
        "paused_in_target": paused_in_target,
    });
    output.print(&summary, || {
        let mut lines = vec![format!(
            "copied {jobs} jobs, {events} events and {others} other entries"
        )];
        if copy.follow && !(paused.is_empty() && paused_in_target.is_empty()) {
            lines.push(format!(
                "the queues of {} stay paused: start the service on the new database",
                without_secrets(&copy.from)
            ));
        }
        if !paused_in_target.is_empty() {
            lines.push(format!(
                "these queues were already paused, and stay paused in {} until you run \
                 `alkstore resume`:",
                without_secrets(&copy.to)
            ));
            lines.extend(paused_in_target.iter().map(|queue| format!("  {queue}")));
        }
        lines.join("\n")
    })?;
    from.close().await;
    to.close().await;
    Ok(SUCCESS)
}

/// Returns every queue's stored name and job counts, capped at 1. `Store::stats` would stop at 1000
/// queues.
async fn queues(store: &BoxedStore) -> alkstore::Result<Vec<(String, JobCounts)>> {
    let queues = store.engine().list_queues(i64::MAX).await?;
    let names: Vec<_> = queues.iter().map(String::as_str).collect();
    let counts = store.engine().count_jobs(&names, 1).await?;
    Ok(std::iter::zip(queues, counts).collect())
}

/// Pauses every queue and waits a bounded time for running jobs. Returns the stored names of the
/// queues that weren't already paused.
async fn pause_all(store: &BoxedStore) -> Result<Vec<String>> {
    let mut paused = Vec::new();
    for queue in store.engine().list_queues(i64::MAX).await? {
        if store.engine().pause_queue(&queue, true).await? {
            paused.push(queue);
        }
    }
    let drained = async {
        loop {
            let queues = queues(store).await?;
            if queues.iter().all(|(_, counts)| counts.processing == 0) {
                return Ok::<_, alkstore::Error>(());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    match tokio::time::timeout(DRAIN_TIMEOUT, drained).await {
        Ok(result) => result?,
        Err(_) => eprintln!("some jobs are still running: they will run again on the new database"),
    }
    Ok(paused)
}

pub(crate) fn progress() -> ProgressBar {
    let progress = ProgressBar::new_spinner();
    if let Ok(style) = ProgressStyle::with_template("{spinner} {msg}, {elapsed}") {
        progress.set_style(style);
    }
    progress
}
