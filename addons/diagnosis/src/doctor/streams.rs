//! Health checks for streams and their consumers.

use alkstore::engine::{Schedules as _, Scope};
use alkstore::{BoxedStore, Stats, StreamStats};

use super::{Command, Finding, Remedy};
use crate::Result;
use crate::output::{duration, truncate};
use crate::privacy::Privacy;

/// A failing event is reported after this many seconds, so that a few quick retries go unreported.
const FAILING_S: i64 = 30;
/// A consumer is reported as stuck once its oldest unread event is this many seconds old.
pub const OLD_EVENT_S: i64 = 300;
/// A consumer this many events behind is reported even if the events are recent.
const HIGH_LAG: i64 = 10_000;

/// Advances the sequence so that no more events are stranded, and makes readers scan the affected
/// streams' staged events from the start. Events leave that table when they get their offsets, so
/// none is repeated. The text contains no names from the database, so it needs no quoting.
const DELIVER_STRANDED: &str = "SELECT reserve_ids(); \
    UPDATE streams SET staged_after = 0, staged_mark = 0, staged_writers = NULL \
    WHERE EXISTS (SELECT FROM staged_events e WHERE e.stream = name AND e.id <= staged_after);";

/// Reports events that were appended on Postgres after their sequence had gone back.
pub(super) fn check_stranded(stats: &Stats) -> Option<Finding> {
    let count = stats.facts.get("stranded_events")?;
    Some(Finding {
        subject: "database".to_owned(),
        finding: format!("stranded_events is {count}: readers can't find these events"),
        advice: "to deliver them, possibly after newer events, set search_path to the store's schema \
                 (alkstore by default) and run",
        sql: Some(DELIVER_STRANDED.to_owned()),
        is_urgent: true,
        ..Finding::default()
    })
}

pub(super) async fn examine(
    store: &BoxedStore,
    stats: &StreamStats,
    privacy: Privacy,
) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    if stats.consumers.iter().all(|one| one.lag == 0) {
        return Ok(findings);
    }
    let now = store.engine().read_clock(Scope::AutoCommit).await?;
    let trimmed = stats.first.map_or(stats.head, |first| first - 1);
    for consumer in stats.consumers.iter().filter(|one| one.lag > 0) {
        let consumers = || Command::new("consumers", &[&stats.name]);
        let mut add = |finding, advice, command| {
            let subject = format!("consumer {} of {}", consumer.name, stats.name);
            findings.push(Finding {
                subject,
                finding,
                advice,
                command: Some(command),
                remedy: Some(Remedy::event(
                    advice,
                    &stats.name,
                    consumer.offset.saturating_add(1),
                )),
                is_urgent: true,
                ..Finding::default()
            });
        };
        if trimmed > consumer.offset {
            let missed = trimmed.saturating_sub(consumer.offset);
            add(
                format!("{missed} unread events were trimmed"),
                "trim only up to the smallest offset of all consumers",
                consumers(),
            );
        }
        let attempts = match consumer.attempts_so_far() {
            0 => String::new(),
            1 => " after 1 attempt".to_owned(),
            attempts => format!(" after {attempts} attempts"),
        };
        if let Some(failure) = &consumer.failure
            && now.saturating_sub(failure.since) >= FAILING_S
        {
            add(
                format!(
                    "failing on event {} for {}{attempts}: {}",
                    failure.event,
                    duration(now.saturating_sub(failure.since)),
                    truncate(privacy.text(&failure.error), 200)
                ),
                "fix the cause, or set `skip_after` to move past the event; restart the worker if \
                 `stop_after` has stopped the consumer",
                consumers(),
            );
            // The failure explains the lag.
            continue;
        }
        let stream = store.stream(&stats.name)?;
        let Some(oldest) = stream.read_since(consumer.offset, 1).await?.pop() else {
            continue;
        };
        let lag = consumer.lag;
        let age = now.saturating_sub(oldest.created_at).max(0);
        if age >= OLD_EVENT_S || lag >= HIGH_LAG {
            add(
                format!(
                    "{lag} events behind, the oldest unread for {}{attempts}",
                    duration(age)
                ),
                "if its offset is moving, it is catching up, and `batches` would make it faster; otherwise \
                 check that a worker runs it, and look for a failing event in that worker's log",
                consumers(),
            );
        }
    }
    Ok(findings)
}
