//! Test assertions for live jobs and published events.
#![allow(
    clippy::panic,
    reason = "an assertion that fails panics, as those of the standard library do"
)]

use std::panic::Location;

use serde::de::DeserializeOwned;

use crate::engine::{After, Engine, Job, StreamEvent};
use crate::error::Result;
use crate::queue::typed::TypedQueue;
use crate::stream::Stream;
use crate::tx::{HasConnection, Tx};

/// Number of jobs or events that one read returns.
const PAGE: i64 = 1000;
/// Maximum number of payloads that a failed assertion shows.
const SHOWN: usize = 20;

/// Asserts that the queue has a live job with a matching payload, and returns the first match.
///
/// Jobs waiting in a group count as live. Dead and done jobs don't.
///
/// This doesn't detect duplicates. To count jobs, list them with [`Queue::jobs`](crate::Queue::jobs).
/// A saga's compensations are only enqueued by its rollback, so before that, check the job's `saga_state`.
///
/// # Panics
///
/// Panics if the database can't be read or no job matches. In the latter case, the message shows
/// the payloads of the last 20 live jobs.
///
/// ```
/// # use alkstore::{Engine, TypedQueue, testing::assert_enqueued};
/// # async fn example<E: Engine>(mail: TypedQueue<E, String>) {
/// let job = assert_enqueued(&mail, |to| to == "ada").await;
/// assert_eq!(job.priority, 0);
/// # }
/// ```
#[track_caller]
pub fn assert_enqueued<'a, E: Engine, T: DeserializeOwned + Send>(
    queue: &'a TypedQueue<E, T>,
    matches: impl Fn(&T) -> bool + Send + 'a,
) -> impl Future<Output = Job> + Send + 'a {
    let caller = Location::caller();
    async move {
        let found = search(&read_jobs(queue).await, &matches);
        expected(found, caller, "job in the queue", queue.name())
    }
}

/// Asserts that the queue has no live job with a matching payload.
///
/// # Panics
///
/// Panics if a job matches or the database can't be read.
///
/// ```
/// # use alkstore::{Engine, TypedQueue, testing::refute_enqueued};
/// # async fn example<E: Engine>(mail: TypedQueue<E, String>) {
/// refute_enqueued(&mail, |to| to.is_empty()).await;
/// # }
/// ```
#[doc(alias = "assert_not_enqueued")]
#[track_caller]
pub fn refute_enqueued<'a, E: Engine, T: DeserializeOwned + Send>(
    queue: &'a TypedQueue<E, T>,
    matches: impl Fn(&T) -> bool + Send + 'a,
) -> impl Future<Output = ()> + Send + 'a {
    let caller = Location::caller();
    async move {
        let found = search(&read_jobs(queue).await, &matches);
        unexpected(found, caller);
    }
}

/// Like [`assert_enqueued`], but reads through `tx`, so it sees that transaction's uncommitted
/// jobs.
///
/// # Panics
///
/// Panics if no job matches or the database can't be read.
///
/// ```
/// # use alkstore::{Engine, Tx, TypedQueue, testing::assert_enqueued_tx};
/// # async fn example<E: Engine>(tx: &mut Tx<E>, mail: TypedQueue<E, String>) {
/// assert_enqueued_tx(tx, &mail, |to| to == "ada").await;
/// # }
/// ```
#[track_caller]
pub fn assert_enqueued_tx<'a, E: Engine, C: HasConnection<E::Conn>, T: DeserializeOwned + Send>(
    tx: &'a mut Tx<E, C>,
    queue: &'a TypedQueue<E, T>,
    matches: impl Fn(&T) -> bool + Send + 'a,
) -> impl Future<Output = Job> + Send + 'a {
    let caller = Location::caller();
    async move {
        let found = search(&read_jobs_tx(tx, queue.shared_name()).await, &matches);
        expected(found, caller, "job in the queue", queue.name())
    }
}

/// Like [`refute_enqueued`], but reads through `tx`, so it sees that transaction's uncommitted
/// jobs.
///
/// # Panics
///
/// Panics if a job matches or the database can't be read.
///
/// ```
/// # use alkstore::{Engine, Tx, TypedQueue, testing::refute_enqueued_tx};
/// # async fn example<E: Engine>(tx: &mut Tx<E>, mail: TypedQueue<E, String>) {
/// refute_enqueued_tx(tx, &mail, |to| to.is_empty()).await;
/// # }
/// ```
#[track_caller]
pub fn refute_enqueued_tx<'a, E: Engine, C: HasConnection<E::Conn>, T: DeserializeOwned + Send>(
    tx: &'a mut Tx<E, C>,
    queue: &'a TypedQueue<E, T>,
    matches: impl Fn(&T) -> bool + Send + 'a,
) -> impl Future<Output = ()> + Send + 'a {
    let caller = Location::caller();
    async move {
        let found = search(&read_jobs_tx(tx, queue.shared_name()).await, &matches);
        unexpected(found, caller);
    }
}

/// Asserts that the stream has an event whose payload matches, and returns the first one.
///
/// # Panics
///
/// Panics if the database can't be read or no event matches. In the latter case, the message shows
/// the stream's last 20 payloads.
///
/// ```
/// # use alkstore::{Engine, Stream, testing::assert_published};
/// # async fn example<E: Engine>(orders: Stream<E>) {
/// let event = assert_published(&orders, |order: &u64| *order == 7).await;
/// assert_eq!(event.key.as_deref(), Some("customer-1"));
/// # }
/// ```
#[track_caller]
pub fn assert_published<'a, E: Engine, T: DeserializeOwned + Send>(
    stream: &'a Stream<E>,
    matches: impl Fn(&T) -> bool + Send + 'a,
) -> impl Future<Output = StreamEvent> + Send + 'a {
    let caller = Location::caller();
    async move {
        let mut events = Vec::new();
        let mut offset = 0;
        loop {
            let page = read(stream.read_since(offset, PAGE).await);
            let Some(last) = page.last() else { break };
            offset = last.offset;
            events.extend(page);
        }
        expected(
            search(&events, &matches),
            caller,
            "event in the stream",
            stream.name(),
        )
    }
}

/// Like [`assert_published`], but checks the events that are visible to `tx`.
///
/// # Panics
///
/// Panics if no event matches or the database can't be read.
///
/// ```
/// # use alkstore::{Engine, Tx, testing::assert_published_tx};
/// # async fn example<E: Engine>(tx: &mut Tx<E>) {
/// assert_published_tx(tx, "orders", |order: &u64| *order == 7).await;
/// # }
/// ```
#[track_caller]
pub fn assert_published_tx<'a, E: Engine, C: HasConnection<E::Conn>, T: DeserializeOwned + Send>(
    tx: &'a mut Tx<E, C>,
    stream: &'a str,
    matches: impl Fn(&T) -> bool + Send + 'a,
) -> impl Future<Output = StreamEvent> + Send + 'a {
    let caller = Location::caller();
    async move {
        let mut events = Vec::new();
        let mut offset = 0;
        loop {
            let after = After::Offset(offset);
            let page =
                tx.run(async |engine, scope| engine.read_events(scope, stream, after, PAGE).await);
            let page = read(page.await);
            let Some(last) = page.last() else { break };
            offset = last.offset;
            events.extend(page);
        }
        expected(
            search(&events, &matches),
            caller,
            "event in the stream",
            stream,
        )
    }
}

async fn read_jobs<E: Engine, T>(queue: &TypedQueue<E, T>) -> Vec<Job> {
    let mut jobs = Vec::new();
    let mut after = 0;
    loop {
        let page = read(queue.read_live(after, PAGE).await);
        let Some(last) = page.last() else { return jobs };
        after = last.id;
        jobs.extend(page);
    }
}

async fn read_jobs_tx<E: Engine, C: HasConnection<E::Conn>>(
    tx: &mut Tx<E, C>,
    queue: &str,
) -> Vec<Job> {
    let mut jobs = Vec::new();
    let mut after = 0;
    loop {
        let page = tx.run(async |engine, scope| engine.read_jobs(scope, queue, after, PAGE).await);
        let page = read(page.await);
        let Some(last) = page.last() else { return jobs };
        after = last.id;
        jobs.extend(page);
    }
}

#[track_caller]
fn read<T>(result: Result<T>) -> T {
    result.unwrap_or_else(|error| panic!("the database cannot be read: {error:#}"))
}

/// A job or an event.
trait Item: Clone {
    fn payload(&self) -> &[u8];
}

impl Item for Job {
    fn payload(&self) -> &[u8] {
        &self.payload
    }
}

impl Item for StreamEvent {
    fn payload(&self) -> &[u8] {
        &self.payload
    }
}

/// Returns the first matching item, or else the most recent payloads for the panic message.
fn search<I: Item, T: DeserializeOwned>(
    items: &[I],
    matches: impl Fn(&T) -> bool,
) -> Result<I, Vec<String>> {
    let is_match = |item: &&I| {
        let payload = crate::payload::decode(item.payload());
        payload.is_ok_and(|payload| matches(&payload))
    };
    let text = |item: &I| String::from_utf8_lossy(item.payload()).into_owned();
    let found = items.iter().find(is_match).cloned();
    found.ok_or_else(|| {
        let last = items.len().saturating_sub(SHOWN);
        items[last..].iter().map(text).collect()
    })
}

fn expected<I>(found: Result<I, Vec<String>>, caller: &Location<'_>, what: &str, of: &str) -> I {
    found.unwrap_or_else(|payloads| {
        panic!("{caller}: no {what} {of:?} matches; its last payloads are {payloads:#?}")
    })
}

fn unexpected<I: Item>(found: Result<I, Vec<String>>, caller: &Location<'_>) {
    if let Ok(item) = found {
        let payload = String::from_utf8_lossy(item.payload()).into_owned();
        panic!("{caller}: a job matches: {payload}");
    }
}
