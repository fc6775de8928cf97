//! The `stats` and `queues` commands.

use std::time::Duration;

use alkstore::{BoxedStore, Count, QueueStats, Stats};
use alkstore_diagnosis::output::{duration, fact, store_now};
use alkstore_diagnosis::scan::{Counts, Status};
use alkstore_diagnosis::{label, policy};

use super::SUCCESS;
use super::terminal::{Output, sparse_table, table};
use crate::Result;

/// Refresh interval for `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) async fn stats(
    store: &BoxedStore,
    watch: bool,
    all: bool,
    output: &Output,
) -> Result<u8> {
    loop {
        let stats = if all {
            store.full_stats().await?
        } else {
            store.stats().await?
        };
        let counts = Counts::of_queues(store, &stats.queues, store_now(store).await?).await?;
        if !watch {
            output.print(&stats, || show(&stats, &counts))?;
            return Ok(SUCCESS);
        }
        output.clear_screen()?;
        output.print_line(&stats, || show(&stats, &counts))?;
        tokio::select! {
            () = tokio::time::sleep(WATCH_INTERVAL) => {}
            _ = tokio::signal::ctrl_c() => return Ok(SUCCESS),
        }
    }
}

fn show(stats: &Stats, counts: &[Counts]) -> String {
    let streams = stats.streams.iter().map(|stream| {
        let lag = stream.consumers.iter().map(|consumer| consumer.lag).max();
        [
            stream.name.clone(),
            stream
                .first
                .map_or("-".to_owned(), |first| first.to_string()),
            stream.head.to_string(),
            stream.consumers.len().to_string(),
            lag.map_or("-".to_owned(), |lag| lag.to_string()),
        ]
    });
    let headings = ["stream", "first", "last", "consumers", "greatest lag"];
    let streams = table(headings, &[1, 2, 3, 4], streams.collect(), "no streams");
    let row = |(name, value): (&&str, &i64)| [(*name).to_owned(), fact(name, *value)];
    let facts = table(
        ["fact", "value"],
        &[1],
        stats.facts.iter().map(row).collect(),
        "",
    );
    let mut parts = vec![
        show_queues(&stats.queues, counts),
        streams,
        super::schedules::show(&stats.schedules),
        facts,
    ];
    if !stats.truncated.is_empty() {
        let lists = stats.truncated.join(", ");
        parts.push(format!(
            "these lists are cut: {lists}; add --all to see everything"
        ));
    }
    parts.join("\n\n")
}

pub(crate) async fn queues(store: &BoxedStore, output: &Output) -> Result<u8> {
    let mut stats = store.stats().await?;
    if stats.truncated.contains(&"queues") {
        stats = store.full_stats().await?;
    }
    let queues = stats.queues;
    let counts = Counts::of_queues(store, &queues, store_now(store).await?).await?;
    output.print(&queues, || show_queues(&queues, &counts))?;
    Ok(SUCCESS)
}

fn show_queues(queues: &[QueueStats], counts: &[Counts]) -> String {
    let has_policies = policy::is_used(queues);
    let optional = |count: Count| {
        if has_policies {
            count.to_string()
        } else {
            String::new()
        }
    };
    let has_retries = counts
        .iter()
        .any(|counts| counts[Status::Retrying] != alkstore::Count::default());
    let rows = queues.iter().zip(counts).map(|(queue, counts)| {
        [
            label::from_stats(queue),
            queue.ready.to_string(),
            queue.oldest_ready_s.map_or("-".to_owned(), duration),
            counts[Status::Delayed].to_string(),
            queue.processing.to_string(),
            queue.lapsed.to_string(),
            queue.dead.to_string(),
            optional(counts[Status::Waiting]),
            optional(queue.done),
            if queue.is_paused { "paused" } else { "" }.to_owned(),
            policy::show(&queue.policy),
            counts[Status::Suspended].to_string(),
            if has_retries {
                counts[Status::Retrying].to_string()
            } else {
                String::new()
            },
        ]
    });
    let headings = [
        "queue",
        "ready",
        "oldest",
        "delayed",
        "processing",
        "lapsed",
        "dead",
        "waiting",
        "done",
        "state",
        "policy",
        "suspended",
        "retrying",
    ];
    sparse_table(
        headings,
        &[1, 2, 3, 4, 5, 6, 7, 8, 11, 12],
        &[7, 8, 10, 12],
        rows.collect(),
        "no queues",
    )
}
