//! Utilities for testing your application.
//!
//! - [`Clock`] lets a test control time.
//! - [`Worker::drain_now`](crate::worker::Worker::drain_now) runs a worker until it has nothing
//!   left to do.
//! - [`attempt`] and [`received`] let you call a handler directly, without a database.
//! - [`assert_enqueued`] and [`assert_published`] check for jobs and events.
//! - [`Explorer`] checks that your handlers survive a crash at each write.
//!
//! These work with any engine. In-memory SQLite needs no setup and runs your real SQL:
//!
//! ```
//! use alkstore::testing::{Clock, assert_enqueued};
//! use alkstore::{DAY, Engine, QueueDef, Result, Store};
//!
//! const REMINDERS: QueueDef<String> = QueueDef::new("reminders");
//!
//! // let clock = Clock::stopped();
//! // let engine = SqliteOptions::new().clock(&clock).open(":memory:").await?;
//! async fn a_reminder_is_sent_after_a_day<E: Engine>(store: Store<E>, clock: Clock) -> Result<()> {
//!     let reminders = store.queue_of(REMINDERS);
//!     reminders.job(&"ada".to_owned()).delay(DAY).send().await?;
//!     assert_enqueued(&reminders, |name| name == "ada").await;
//!
//!     let worker = store.worker("test", ()).handle(reminders.slots(1), async |_, _name| Ok(()));
//!     assert_eq!(worker.drain_now().await?.done, 0);
//!     let drained = worker.drain_for(&clock, DAY).await?;
//!     assert_eq!(drained.done, 1, "{:?}", drained.failures);
//!     Ok(())
//! }
//! ```
//!
//! Start times round up to whole seconds, but rate limits don't. A drain fires the schedules of the
//! worker's queues, but only sweeps if you have called the worker's `sweep`.
//!
//! # Opening a store for a test
//!
//! The `alkstore-test` crate does this for you, on each engine. To do it yourself, pass a clock to the
//! engine's options, as above.
//!
//! An in-memory SQLite database locks differently from a file: an open transaction blocks all reads
//! outside it. In a `handle_tx` handler, `queue.get_job` therefore times out, so use `tx.get_job_tx` or a
//! file in a temporary folder.
//!
//! If your service has its own pool, create that on a temporary file, and open the engine with
//! `SqliteOptions::new().clock(&clock).over_pool(pool)`. To share an in-memory database instead, give the
//! pool the filename `file:/shop?vfs=memdb`, with a different name in each test.
//!
//! To reset a SQLite database, you can empty or drop all tables while the store is closed. Reopening
//! restores alkstore's internal state, and job ids restart at 1. If you drop the tables, drop alkstore's
//! views too. Otherwise, until the store reopens, SQLite refuses to drop or rename any column, with
//! `error in trigger`.

mod assertions;
mod contexts;
mod effects;
mod explorer;
mod finding;

pub use crate::clock::Clock;
pub use assertions::{
    assert_enqueued, assert_enqueued_tx, assert_published, assert_published_tx, refute_enqueued,
    refute_enqueued_tx,
};
pub use contexts::{attempt, attempt_batch, output_of, progress_of, received, received_batch};
pub use effects::Effects;
pub use explorer::{Explored, Explorer};
pub use finding::Finding;
