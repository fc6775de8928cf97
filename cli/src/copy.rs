//! Copies of a database.

use std::time::Duration;

use alkstore::{BoxedStore, Copied, Migrate};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use tokio::task::spawn_blocking;

use crate::arguments::{Copy, Database};
use crate::output::{Output, without_secrets};
use crate::{Result, label, open};

/// Pause between two copies of new events.
const FOLLOW: Duration = Duration::from_secs(1);
/// Time that running jobs have to end before the queues are copied.
const RUNNING: Duration = Duration::from_secs(30);

pub(crate) async fn copy(database: &Database, copy: &Copy, output: &Output) -> Result<u8> {
    let from = open::existing(database, &copy.from).await?;
    let to = open::open(database, &copy.to, Migrate::Apply).await?;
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
    let paused = match copy.follow {
        false => Vec::new(),
        true => {
            eprintln!("copying events: press Enter to pause the queues and copy the rest");
            let mut entered = std::pin::pin!(spawn_blocking(
                || std::io::stdin().read_line(&mut String::new())
            ));
            loop {
                copying.copy_events(show).await?;
                if tokio::time::timeout(FOLLOW, &mut entered).await.is_ok() {
                    break;
                }
            }
            pause_all(&from).await?
        }
    };
    let copied = copying.finish(show).await?;
    for queue in &paused {
        label::queue(&to, queue)?.resume().await?;
    }
    progress.finish_and_clear();
    let (jobs, events, others) = (copied.jobs, copied.events, copied.others);
    let answer = json!({ "jobs": jobs, "events": events, "others": others, "paused": paused });
    output.print(&answer, || {
        let copied = format!("copied {jobs} jobs, {events} events and {others} other entries");
        match paused.is_empty() {
            true => copied,
            false => format!(
                "{copied}\nthe queues of {} stay paused: start the service on the new database",
                without_secrets(&copy.from)
            ),
        }
    })?;
    from.close().await;
    to.close().await;
    Ok(0)
}

/// Pauses all queues that run, waits for their running jobs, and returns their names.
async fn pause_all(store: &BoxedStore) -> Result<Vec<String>> {
    let stats = store.stats().await?;
    let mut paused = Vec::new();
    for queue in stats.queues.iter().filter(|queue| !queue.is_paused) {
        let name = label::of_stats(queue);
        label::queue(store, &name)?.pause().await?;
        paused.push(name);
    }
    let ended = async {
        loop {
            let stats = store.stats().await?;
            if stats
                .queues
                .iter()
                .all(|queue| queue.processing.at_least == 0)
            {
                return Ok::<_, alkstore::Error>(());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    if tokio::time::timeout(RUNNING, ended).await.is_err() {
        eprintln!("some jobs are still running: they run again on the new database");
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
