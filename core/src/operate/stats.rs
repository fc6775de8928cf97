//! Statistics for all queues, streams and schedules.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Serialize, Serializer};

use crate::engine::policy::Policy;
use crate::engine::{
    ConsumerFailure, ConsumerInfo, Engine, JobCounts, PolicyCounts, ScheduleInfo, StreamInfo,
};
use crate::error::Result;
use crate::name;
use crate::outlined::outlined;
use crate::runtime::yield_between_chunks;
use crate::store::Store;

/// Caps on job counts, as `(maximum number of queues, cap)`. The cap shrinks as queues are added,
/// so that collecting statistics takes only milliseconds.
const LIMITS: [(usize, i64); 3] = [(4, 10_000), (25, 1000), (usize::MAX, 100)];
/// Maximum length of each list in [`Stats`].
const MAX_ENTRIES: usize = 1000;
/// Maximum number of consumers across all streams.
const MAX_CONSUMERS: usize = 100_000;

/// An overview of the database, returned by [`Store::stats`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
#[non_exhaustive]
pub struct Stats {
    /// Queues and outboxes, ordered by name.
    pub queues: Vec<QueueStats>,
    /// Streams, ordered by name.
    pub streams: Vec<StreamStats>,
    /// Schedules, ordered by name.
    pub schedules: Vec<ScheduleInfo>,
    /// Engine-specific health metrics, by name. Each engine documents the ones it reports.
    pub facts: BTreeMap<&'static str, i64>,
    /// The lists that were cut: any of `queues`, `streams`, `consumers` and `schedules`. See [`Store::full_stats`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub truncated: Vec<&'static str>,
}

/// The state of a queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct QueueStats {
    /// Name of the queue, or of the outbox.
    pub name: String,
    /// Whether this queue backs an outbox.
    pub is_outbox: bool,
    /// Whether the queue is paused.
    pub is_paused: bool,
    /// Number of jobs that can be claimed.
    pub ready: Count,
    /// Number of jobs that are not ready yet.
    pub delayed: Count,
    /// Number of jobs that are being processed.
    pub processing: Count,
    /// Number of jobs whose lease has expired. The next claim of any job makes them ready again.
    pub lapsed: Count,
    /// Number of dead jobs.
    pub dead: Count,
    /// How long the oldest ready job has been ready, in seconds, or `None` if no job is ready.
    pub oldest_ready_s: Option<i64>,
    /// Number of jobs waiting to be admitted by their group.
    pub waiting: Count,
    /// Number of completed jobs that are still retained.
    pub done: Count,
    /// Number of suspended workflows. Each is also counted as `delayed`, `waiting` or `ready`.
    pub suspended: Count,
    /// The queue's policy.
    pub policy: Policy,
}

/// The state of a stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct StreamStats {
    /// Name of the stream.
    pub name: String,
    /// Offset of the last event that was published.
    pub head: i64,
    /// Offset of the oldest remaining event, or `None` if the stream is empty.
    pub first: Option<i64>,
    /// Consumers that have saved an offset or have run in a worker, ordered by name.
    pub consumers: Vec<ConsumerStats>,
}

/// The state of a consumer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ConsumerStats {
    /// Name of the consumer.
    pub name: String,
    /// The consumer's saved offset.
    pub offset: i64,
    /// Number of events after the saved offset.
    pub lag: i64,
    /// Number of attempts that workers have recorded for the consumer's next event. See
    /// [`Consumer::stop_after`](crate::worker::Consumer::stop_after).
    pub attempts: i64,
    /// Set while the consumer is failing on its next event, even if it has no attempt limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<ConsumerFailure>,
}

impl ConsumerStats {
    /// Returns the larger of [`attempts`](Self::attempts), which includes crashes but needs an
    /// attempt limit, and the count in [`failure`](Self::failure).
    ///
    /// ```
    /// # fn example(consumer: alkstore::ConsumerStats) {
    /// assert!(consumer.attempts_so_far() >= consumer.attempts);
    /// # }
    /// ```
    #[must_use]
    pub fn attempts_so_far(&self) -> i64 {
        let failed = self.failure.as_ref().map_or(0, |failure| failure.attempts);
        self.attempts.max(failed)
    }
}

/// A count that stops at a cap.
///
/// An exact count is displayed and serialized as a number, such as `100`. A count that exceeds the
/// cap becomes a string, such as `10000+`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Count {
    /// The exact count, or the cap if `is_more` is set.
    pub at_least: u64,
    /// Whether the true count exceeds the cap.
    pub is_more: bool,
}

impl Count {
    fn new(count: i64, limit: i64) -> Self {
        let at_least = count.min(limit);
        Self {
            at_least: u64::try_from(at_least).unwrap_or(0),
            is_more: count > limit,
        }
    }
}

impl fmt::Display for Count {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let more = if self.is_more { "+" } else { "" };
        f.pad(&format!("{}{more}", self.at_least))
    }
}

impl Serialize for Count {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.is_more {
            serializer.collect_str(self)
        } else {
            serializer.serialize_u64(self.at_least)
        }
    }
}

/// # Statistics
impl<E: Engine> Store<E> {
    /// Returns statistics for the database and its queues, streams and schedules.
    ///
    /// The result has at most 1000 queues, 1000 streams, 1000 schedules and 100,000 consumers.
    /// [`Stats::truncated`] says if there are more.
    ///
    /// To stay fast with a large backlog, each job count in a [`QueueStats`] is capped at 10,000.
    /// The cap drops to 1000 with more than 4 queues, and to 100 with more than 25.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if the database call fails.
    ///
    /// # Cancel safety
    ///
    /// This method only reads, so it is cancel safe.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// for queue in store.stats().await?.queues {
    ///     println!("{}: {} ready, {} dead", queue.name, queue.ready, queue.dead);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn stats(&self) -> Result<Stats> {
        outlined(self.stats_within(MAX_ENTRIES, MAX_CONSUMERS)).await
    }

    /// Like [`Store::stats`], but lists every name. Its time and memory grow with their number.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if a database call fails.
    ///
    /// # Cancel safety
    ///
    /// This method only reads, so it is cancel safe.
    ///
    /// ```
    /// # use alkstore::{Engine, Result, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<()> {
    /// let streams = store.full_stats().await?.streams.len();
    /// # Ok(()) }
    /// ```
    pub async fn full_stats(&self) -> Result<Stats> {
        outlined(self.stats_within(usize::MAX, usize::MAX)).await
    }

    async fn stats_within(&self, max_entries: usize, max_consumers: usize) -> Result<Stats> {
        let engine = self.engine_if_open()?;
        let mut names = engine.list_queues(one_more_than(max_entries)).await?;
        names.sort_unstable();
        let mut streams = read_pages(max_entries, |last: Option<&StreamInfo>, limit| {
            let after = last.map(|last| last.name.clone()).unwrap_or_default();
            async move { engine.list_streams(&after, limit).await }
        })
        .await?;
        let mut consumers = read_pages(max_consumers, |last: Option<&ConsumerInfo>, limit| {
            let after = last.cloned().unwrap_or_default();
            async move {
                engine
                    .list_consumers(&after.stream, &after.consumer, limit)
                    .await
            }
        })
        .await?;
        let mut schedules = read_pages(max_entries, |last: Option<&ScheduleInfo>, limit| {
            let after = last.map(|last| last.name.clone()).unwrap_or_default();
            async move { engine.list_schedules(&after, limit).await }
        })
        .await?;
        let truncated = [
            cut(&mut names, max_entries).then_some("queues"),
            cut(&mut streams, max_entries).then_some("streams"),
            cut(&mut consumers, max_consumers).then_some("consumers"),
            cut(&mut schedules, max_entries).then_some("schedules"),
        ];
        let streams = streams.into_iter().map(|stream| StreamStats {
            consumers: of_stream(&consumers, &stream.name, stream.head),
            name: stream.name,
            head: stream.head,
            first: stream.first,
        });
        Ok(Stats {
            streams: streams.collect(),
            queues: count_queues(engine, &names).await?,
            schedules,
            facts: engine.facts().await?,
            truncated: truncated.into_iter().flatten().collect(),
        })
    }
}

async fn count_queues<E: Engine>(engine: &E, names: &[String]) -> Result<Vec<QueueStats>> {
    let limit = LIMITS.iter().find(|(queues, _)| names.len() <= *queues);
    let limit = limit.map_or(0, |(_, limit)| *limit);
    let mut queues = Vec::new();
    for names in names.chunks(MAX_ENTRIES) {
        let names = Vec::from_iter(names.iter().map(String::as_str));
        // Count one past the cap to find out whether it was exceeded.
        let counts = engine.count_jobs(&names, limit + 1).await?;
        let of_policies = engine.count_policy_jobs(&names, limit + 1).await?;
        let counted = std::iter::zip(names, counts).zip(of_policies);
        queues.extend(
            counted.map(|((name, counts), of_policy)| queue(name, counts, of_policy, limit)),
        );
    }
    Ok(queues)
}

fn queue(name: &str, counts: JobCounts, of_policy: PolicyCounts, limit: i64) -> QueueStats {
    let outbox = name::outbox_of(name);
    let count = |count| Count::new(count, limit);
    QueueStats {
        name: outbox.unwrap_or(name).to_owned(),
        is_outbox: outbox.is_some(),
        is_paused: counts.is_paused,
        ready: count(counts.ready + of_policy.opened),
        delayed: count(counts.delayed),
        processing: count(counts.processing),
        lapsed: count(counts.lapsed),
        dead: count(counts.dead),
        oldest_ready_s: counts.oldest_ready_s.max(of_policy.unclaimed_s),
        waiting: count(of_policy.waiting),
        done: count(of_policy.done),
        suspended: count(of_policy.suspended),
        policy: of_policy.policy,
    }
}

/// Reads a listing to its end, or until it has more than `max` entries. `page` takes the last entry and a limit.
async fn read_pages<T, F>(max: usize, page: impl Fn(Option<&T>, i64) -> F) -> Result<Vec<T>>
where
    F: Future<Output = Result<Vec<T>>>,
{
    let mut all = Vec::new();
    loop {
        let entries = page(all.last(), one_more_than(MAX_ENTRIES)).await?;
        let is_last = entries.len() <= MAX_ENTRIES;
        all.extend(entries);
        if is_last || all.len() > max {
            return Ok(all);
        }
        yield_between_chunks().await;
    }
}

/// The extra entry shows whether a list goes on.
fn one_more_than(max: usize) -> i64 {
    i64::try_from(max.saturating_add(1)).unwrap_or(i64::MAX)
}

/// Returns whether the list was longer than `max`.
fn cut<T>(list: &mut Vec<T>, max: usize) -> bool {
    let is_longer = list.len() > max;
    list.truncate(max);
    is_longer
}

fn of_stream(consumers: &[ConsumerInfo], stream: &str, head: i64) -> Vec<ConsumerStats> {
    let start = consumers.partition_point(|consumer| *consumer.stream < *stream);
    let own = consumers[start..]
        .iter()
        .take_while(|consumer| consumer.stream == stream);
    let stats = own.map(|consumer| ConsumerStats {
        name: consumer.consumer.clone(),
        offset: consumer.offset,
        lag: head.saturating_sub(consumer.offset).max(0),
        attempts: consumer.attempts,
        failure: consumer.failure.clone(),
    });
    stats.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_shows_that_there_are_more() {
        let show = |count| serde_json::to_string(&Count::new(count, 10)).expect("it is a number");
        assert_eq!((&*show(9), &*show(10), &*show(11)), ("9", "10", "\"10+\""));
        assert_eq!(format!("{:>4}", Count::new(11, 10)), " 10+");
    }
}
