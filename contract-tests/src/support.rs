//! Helpers for the cases.

mod application;
mod clock;
mod drops;
mod wait;

use std::error::Error as _;
use std::fmt::Debug;
use std::future::Future;

use alkstore::engine::{NewEvent, Scope};
use alkstore::{Engine, Error, Job, JobState, Result, Store, StoreClosed, Stream, StreamEvent};
use futures::FutureExt;
use serde::{Serialize, Serializer};
use serde_json::value::RawValue;
use tokio::task::spawn_blocking;

use crate::Harness;
use crate::logs::Logs;

pub(crate) use application::Application;
pub(crate) use clock::{Clock, attempts, since_epoch};
pub(crate) use drops::{DropPoint, drop_when_woken};
pub(crate) use wait::{block_on, despite_timeouts, eventually, never, race_with_commit, within};

/// Creates a job from another one, or from the default, with the given fields.
macro_rules! job_of {
    ($($field:ident $(: $value:expr)?,)* ..$base:expr) => {{
        let mut job: alkstore::Job = $base;
        $(job.$field = $crate::support::job_of!(@value $field $($value)?);)*
        job
    }};
    (@value $field:ident) => { $field };
    (@value $field:ident $value:expr) => { $value };
    ($($field:ident $(: $value:expr)?),* $(,)?) => {
        $crate::support::job_of! {
            $($field $(: $value)?,)* ..alkstore::Job::new(0, "", Vec::new())
        }
    };
}
pub(crate) use job_of;

/// Returns a JSON string of `len` letters. In a debug build, this encodes many times faster than a
/// `String`, whose every byte is checked for escaping.
pub(crate) fn large_text(len: usize) -> Box<RawValue> {
    RawValue::from_string(format!("\"{}\"", "x".repeat(len))).expect("it is valid JSON")
}

/// A century in seconds. Advancing the clock by it takes unix times beyond 32 bits.
pub(crate) const CENTURY: i64 = 100 * 365 * 86_400;

/// Returns a text of exactly `bytes` bytes, made of four-byte characters and trailing spaces.
pub(crate) fn wide_text(bytes: usize) -> String {
    "🦀".repeat(bytes / 4) + &" ".repeat(bytes % 4)
}

/// Formats a value for a failure message, leaving out the middle if it is long.
pub(crate) fn abridged(value: &dyn Debug) -> String {
    // Both ends together have room for an ordinary job.
    const END: usize = 600;
    let text = format!("{value:?}");
    let head = text.floor_char_boundary(END);
    let tail = text.floor_char_boundary(text.len().saturating_sub(END));
    if tail <= head {
        return text;
    }
    format!(
        "{}[{} more bytes]{}",
        &text[..head],
        tail - head,
        &text[tail..]
    )
}

/// Like `assert_eq!`, for values that may be too long to print.
#[track_caller]
pub(crate) fn assert_eq_abridged<T: PartialEq + Debug>(found: T, expected: T) {
    assert!(
        found == expected,
        "the values differ\n   found: {}\nexpected: {}",
        abridged(&found),
        abridged(&expected)
    );
}

/// Returns the error of a call that must fail.
#[track_caller]
pub(crate) fn error_of<T>(result: Result<T>) -> Error {
    match result {
        Ok(_) => panic!("the call must fail"),
        Err(error) => error,
    }
}

/// Returns the error of a call with invalid arguments. Such a call makes no round trip, so it never
/// waits.
#[track_caller]
pub(crate) fn refused<T>(call: impl Future<Output = Result<T>>) -> Error {
    error_of(
        call.now_or_never()
            .expect("a call with invalid arguments does not wait"),
    )
}

/// Asserts that an argument was refused, and that the error has its name and value.
#[track_caller]
pub(crate) fn assert_invalid_argument(error: &Error, name: &str, given: i64) {
    let Error::InvalidArgument {
        argument, value, ..
    } = error
    else {
        panic!("{error:?}")
    };
    assert_eq!((*argument, &**value), (name, &*given.to_string()));
}

/// Returns `true` if the error says that the store is closed.
pub(crate) fn is_store_closed(error: &Error) -> bool {
    let mut cause = match error {
        Error::Database(_) => error.source(),
        _ => None,
    };
    while let Some(source) = cause {
        if source.is::<StoreClosed>() {
            return true;
        }
        cause = source.source();
    }
    error.to_string().contains("closed")
}

/// Returns the payloads of the events as numbers.
pub(crate) fn numbers(events: &[StreamEvent]) -> Vec<i64> {
    events.iter().map(number).collect()
}

/// Returns the payload of the event as a number.
pub(crate) fn number(event: &StreamEvent) -> i64 {
    event.payload_as().expect("the payload is a number")
}

/// Returns the offsets of the events.
pub(crate) fn offsets(events: &[StreamEvent]) -> Vec<i64> {
    events.iter().map(|event| event.offset).collect()
}

/// Returns all events of a stream.
pub(crate) async fn read_all<E: Engine>(store: &Store<E>, stream: &str) -> Vec<StreamEvent> {
    let stream = store.stream(stream).expect("the name is valid");
    stream.read_since(0, i64::MAX).await.expect("reading works")
}

/// Returns a stream with the events 1 to `last`.
pub(crate) async fn filled<E: Engine>(store: &Store<E>, last: i64) -> Stream<E> {
    let stream = store.stream("stream").unwrap();
    let batch: Vec<_> = (1..=last).collect();
    stream.clone().typed().each(&batch).send().await.unwrap();
    stream
}

/// Looks up a job.
pub(crate) async fn find_job<E: Engine>(store: &Store<E>, queue: &str, id: i64) -> Option<Job> {
    let queue = store
        .queue(queue, alkstore::QueueOpts::default())
        .expect("the name is valid");
    queue.get_job(id).await.expect("reading works")
}

/// Returns a job as it is right after an enqueue with the default options.
pub(crate) fn default_job(id: i64, queue: &str, payload: &[u8], created_at: i64) -> Job {
    job_of! {
        state: JobState::Pending,
        priority: 0,
        run_at: created_at,
        attempts: 0,
        max_attempts: 3,
        worker_id: None,
        claimed_at: None,
        claim_expires_at: None,
        created_at,
        expires_at: None,
        visibility_timeout_s: 300,
        backoff_base_s: 5,
        dead_letter_retention_s: None,
        last_error: None,
        died_at: None,
        ..Job::new(id, queue, payload.to_vec())
    }
}

/// Delivers a message of the outbox, and returns `false` if none is ready.
pub(crate) async fn deliver_one<E: Engine>(store: &Store<E>, outbox: &str) -> bool {
    let outbox = store.outbox(outbox).expect("the name is valid");
    let deliver = async |_| Ok::<_, Error>(());
    outbox
        .run_once("worker", deliver)
        .await
        .expect("a delivery works")
}

/// The count of committed business rows.
pub(crate) async fn count_rows<H: Harness>(store: &Store<H::Engine>) -> i64 {
    let mut tx = store.begin_tx().await.expect("a transaction begins");
    let count = H::count_rows(tx.connection())
        .await
        .expect("counting works");
    tx.rollback().await.expect("a rollback works");
    count
}

/// A payload that panics if it is serialized.
pub(crate) struct PanicsIfSerialized;

impl Serialize for PanicsIfSerialized {
    fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
        panic!("the payload was serialized")
    }
}

/// Runs `body` on a blocking thread, where it may create, drive and drop runtimes.
pub(crate) async fn on_thread<T: Send + 'static>(body: impl FnOnce() -> T + Send + 'static) -> T {
    spawn_blocking(body)
        .await
        .expect("the thread does not panic")
}

/// Runs `work` and captures alkstore's log events. A subscriber only receives its own thread's
/// events, so `work` gets a single-threaded runtime.
pub(crate) async fn capture_logs<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> (T, Logs) {
    on_thread(move || {
        let mut logs = Logs::matching(|metadata| {
            metadata.is_event() && metadata.target().starts_with("alkstore")
        });
        let output = crate::run::current_thread().block_on(work);
        logs.stop();
        (output, logs)
    })
    .await
}

/// Publishes events with and without keys in one call of the engine, as the store does when it batches concurrent
/// calls. A builder gives a key either to all of its events or to none.
pub(crate) async fn publish_mixed<E: Engine, P: Serialize>(
    store: &Store<E>,
    stream: &str,
    events: &[(Option<&str>, P)],
) -> Result<Vec<i64>> {
    let encode = |(_, payload): &(_, P)| serde_json::to_vec(payload).unwrap();
    let payloads = Vec::from_iter(events.iter().map(encode));
    let events = std::iter::zip(events, &payloads).map(|(&(key, _), payload)| NewEvent {
        stream,
        key,
        payload,
        headers: None,
    });
    let events = Vec::from_iter(events);
    let offsets = store.engine().append_events(Scope::AutoCommit, &events);
    Ok(offsets.await?.into_vec())
}
