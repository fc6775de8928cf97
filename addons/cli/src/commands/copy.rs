//! The `copy` command.

use std::io::{BufRead as _, IsTerminal as _, stdin};
use std::time::Duration;

use alkstore::engine::{JobCounts, Operate as _};
use alkstore::{BoxedStore, Copied, Migrate, StopToken};
use alkstore_diagnosis::label;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use tokio::sync::oneshot;

use super::arguments::{Copy, Database};
use super::terminal::Output;
use super::{SUCCESS, open};
use crate::{BoxError, Result};

/// How often `--follow` polls for new events.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for running jobs to finish after pausing the queues.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// A busy worker records its activity at least every 13 seconds, and once more when it stops.
const ACTIVE_WITHIN_S: i64 = 15;
/// What the operator types to end `--follow`. A script or a stray key could send a mere Enter.
const SWITCH: &str = "switch";

pub(crate) async fn copy(database: &Database, copy: &Copy, output: &Output) -> Result<u8> {
    let from = open::existing(database, &copy.from).await?;
    if !copy.follow {
        refuse_active_workers(&from).await?;
    }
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
    let mut copying = from
        .copy_to(&to, &open::address(&copy.from, database.schema.as_deref()))
        .await?;
    let mut paused = if copy.follow {
        eprintln!("copying events: type `{SWITCH}` to pause the queues and copy the rest");
        let confirmed = StopToken::new();
        let waiting = async {
            // After an error, the runtime's shutdown would wait for a `spawn_blocking` read.
            let (sender, answer) = oneshot::channel();
            std::thread::spawn(move || sender.send(wait_for_switch()).ok());
            answer.await??;
            confirmed.cancel();
            Ok::<_, BoxError>(())
        };
        let following = async {
            loop {
                copying.copy_events(show).await?;
                if tokio::time::timeout(FOLLOW_INTERVAL, confirmed.cancelled())
                    .await
                    .is_ok()
                {
                    return Ok::<_, BoxError>(());
                }
            }
        };
        tokio::try_join!(waiting, following)?;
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
                open::address(&copy.from, database.schema.as_deref())
            ));
        }
        if !paused_in_target.is_empty() {
            lines.push(format!(
                "these queues were already paused, and stay paused in {} until you run \
                 `alkstore resume`:",
                open::address(&copy.to, database.schema.as_deref())
            ));
            lines.extend(paused_in_target.iter().map(|queue| format!("  {queue}")));
        }
        lines.join("\n")
    })?;
    from.close().await;
    to.close().await;
    Ok(SUCCESS)
}

/// Blocks until the operator types [`SWITCH`]. Other text from a pipe is an error, because it may be the
/// rest of the script that started this command.
fn wait_for_switch() -> Result<()> {
    for line in stdin().lock().split(b'\n') {
        if line?.trim_ascii() == SWITCH.as_bytes() {
            return Ok(());
        }
        if !stdin().is_terminal() {
            break;
        }
        eprintln!("nothing was paused: type `{SWITCH}` to finish, or press Ctrl-C to stop");
    }
    let reason = format!(
        "`--follow` waits for the word `{SWITCH}`, but its input is closed or holds other text, so \
         nothing was paused: run it in a terminal (`ssh -t`, `docker run -it`), or stop the service \
         and omit `--follow`"
    );
    Err(reason.into())
}

/// Without `--follow`, nothing pauses the source, so a running service would repeat the copied jobs.
async fn refuse_active_workers(store: &BoxedStore) -> Result<()> {
    let activity = store.activity().await?;
    let workers = activity.iter().flat_map(|queue| &queue.workers);
    let recent = workers.filter(|worker| worker.age_s < ACTIVE_WITHIN_S);
    match recent.min_by_key(|worker| worker.age_s) {
        Some(worker) => Err(format!(
            "the worker {:?} was active in the source {}s ago, so jobs could run in both databases: \
             stop the service and wait {ACTIVE_WITHIN_S}s, or use `--follow`, which pauses the source",
            worker.name, worker.age_s
        )
        .into()),
        None => Ok(()),
    }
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
