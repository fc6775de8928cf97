//! Queues, streams, wake-ups, locks and timers in the database that a service already has.
//!
//! These usually come from a second system, which commits at another moment than the business data,
//! so that every crash between the two commits is a bug. Here they are rows of the same database,
//! written in the same transaction.
//!
//! | mechanism | start at | promise |
//! |---|---|---|
//! | queue | [`Store::queue`] | at least once, one holder at a time while its claim lasts |
//! | worker | [`Store::worker`] | runs queues, outboxes, consumers and schedules, with retries, heartbeats and one stop |
//! | policy | [`Queue::set_policy`] | limits, rates, order by key and results, over all processes |
//! | run | [`Attempt::step`](worker::Attempt::step) | steps that are remembered, sleeps and signals, across crashes |
//! | outbox | [`Store::outbox`] | as a queue: what was committed is delivered |
//! | stream | [`Store::stream`] | every committed event to every consumer, in order; effects exactly once when the offset commits with them |
//! | notify | [`Store::listen`] | best effort, nothing stored |
//! | lock | [`Store::run_locked`] | mutual exclusion within its time, fencing tokens for the rest |
//! | schedule | [`JobBuilder::every`], `JobBuilder::cron` | one job for each boundary; missed ones by [`CatchUp`] |
//! | transaction | [`Store::begin_tx`], [`Store::join_tx`] | all of these and the business writes, or none |
//!
//! This crate names no database. Add an engine, `alkstore-sqlite` for one host with nothing to install
//! or `alkstore-postgres` for many hosts. The code below is the same on both:
//!
//! ```
//! use alkstore::{Engine, MINUTE, QueueOpts, Result, StopToken, Store};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct User {
//!     name: String,
//! }
//!
//! async fn tour<E: Engine>(store: Store<E>, stop: StopToken) -> Result<()> {
//!     let mail = store.queue("mail", QueueOpts::default())?.typed::<User>();
//!     let invoices = store.queue("invoices", QueueOpts::default())?.typed::<User>();
//!     let signups = store.stream("signups")?.typed::<User>();
//!
//!     // Business writes and what follows from them commit together. `Store::join_tx` does the same in a
//!     // transaction that the application has begun with sqlx.
//!     let (ada, mut tx) = (User { name: "ada".into() }, store.begin_tx().await?);
//!     // sqlx::query("INSERT INTO users …").execute(tx.connection()).await?;
//!     mail.job(&ada).delay(MINUTE).send_tx(&mut tx).await?;
//!     signups.event(&ada).send_tx(&mut tx).await?;
//!     tx.commit().await?;
//!
//!     // Any number of processes may run this worker. If one crashes, another gets its jobs.
//!     let worker = store
//!         .worker("app", ())
//!         // At least once.
//!         .handle(mail.slots(8), async |_attempt, user| {
//!             println!("welcome, {}", user.name);
//!             Ok(())
//!         })
//!         // Exactly once: the effects commit with the consumer's offset.
//!         .handle_tx(signups.consumer("billing"), async move |tx, _event, user| {
//!             invoices.job(&user).send_tx(tx).await?;
//!             Ok(())
//!         });
//!     worker.run(stop).await?;
//!     Ok(())
//! }
//! ```
//!
//! `Store<Sqlite>` dispatches statically, without an allocation or a virtual call of its own.
//! [`BoxedStore`] is the same type for code that does not name an engine.
//!
//! # Conventions
//!
//! - Services use typed handles: [`TypedQueue`] and [`TypedStream`] send by a builder, and name the sources for
//!   [`Worker::handle`](worker::Worker::handle) and [`Worker::handle_tx`](worker::Worker::handle_tx). Their times are
//!   [`Duration`] and `SystemTime`.
//! - Below them is the contract that each engine fulfils: calls by name, such as [`Queue::enqueue`], [`Queue::claim_one`]
//!   and [`Tx::enqueue_tx`]. Their times are unix seconds of the engine's clock, and their durations are seconds, both
//!   `i64`. Sums saturate: `i64::MAX` means never.
//! - A method of a [`Tx`] or named `…_tx` runs in a transaction. Other methods commit before they return.
//! - Payloads are JSON. A finite float is read back with the same bits. NaN and infinity are stored
//!   as `null`, which does not decode as a float.
//! - Lost races are values (`None`, `false`), never errors.
//!
//! To write an engine, see [`engine`].
//!
//! [`Duration`]: std::time::Duration

#![deny(missing_docs)]
#![doc(test(attr(deny(deprecated))))]
#![forbid(unsafe_code)]

mod background;
mod backoff;
mod batch;
mod boxed;
mod clock;
mod deprecated;
mod drivers;
pub mod engine;
mod error;
mod headers;
mod lease_clock;
mod lock;
mod name;
mod notify;
mod operate;
mod options;
mod outbox;
mod payload;
mod permits;
mod policy;
mod queue;
mod runtime;
mod scheduler;
mod seam;
mod stop;
mod store;
mod stream;
mod telemetry;
pub mod testing;
mod times;
mod transfer;
mod tx;
mod user_code;
mod wake;
pub mod worker;

pub use boxed::{BoxedEngine, BoxedTx};
#[allow(deprecated, reason = "a former name")]
pub use deprecated::OnConnection;
pub use drivers::Drivers;
pub use engine::policy::{Policy, Rate};
pub use engine::{
    AttemptCounts, CatchUp, ConsumerInfo, Engine, EnqueueOutcome, Enqueued, HeldGroup, Job,
    JobState, LockInfo, Migrate, Migration, OnConflict, Open, Record, ScheduleInfo, StreamEvent,
    StreamInfo, Swept,
};
pub use engine::{DeathNotices, EndedMember, FanIn, MemberEnd, Signal, Step, StepKind};
pub use error::{CodecError, DatabaseError, Error, Result, StoreClosed};
pub use headers::Headers;
pub use lock::Lock;
pub use lock::held::HeldLock;
pub use name::{LISTENER_RECONNECTED, MAX_NAME_BYTES, RESERVED_PREFIX, SCHEDULER_LOCK};
pub use operate::activity::{QueueActivity, WorkerActivity};
pub use operate::jobs::{JobCursor, JobPage};
pub use operate::stats::{ConsumerStats, Count, QueueStats, Stats, StreamStats};
pub use options::{EnqueueOpts, QueueOpts, ScheduleOpts};
pub use outbox::{Delivery, Outbox};
pub use policy::wait::Waited;
pub use queue::Queue;
pub use queue::builder::JobBuilder;
pub use queue::deaths::Death;
pub use queue::fan_in::send::{FanInBuilder, SentFanIn};
pub use queue::handle::JobHandle;
pub use queue::request::Sent;
pub use queue::typed::TypedQueue;
pub use scheduler::Schedule;
pub use scheduler::builder::ScheduleBuilder;
#[cfg(all(fuzzing, feature = "cron"))]
pub use scheduler::cron::fuzz_spec;
#[cfg(feature = "cron")]
#[allow(deprecated, reason = "a former name")]
pub use scheduler::deprecated::CronOpts;
pub use stop::StopToken;
pub use store::{BoxedStore, Store};
pub use stream::Stream;
pub use stream::subscription::EventReceiver;
pub use stream::typed::{EventBuilder, TypedStream};
pub use times::{DAY, HOUR, MINUTE, SECOND};
pub use transfer::{
    Copied, DatabaseCopy, Export, ExportFileError, ExportReader, ExportWriter, Import,
};
pub use tx::{HasConnection, Joined, JoinedTx, Tx};
pub use wake::{Wake, WakeReceiver};

/// Types that can get fields and variants in a minor release: code outside cannot create them by
/// literal, or match states without a wildcard.
///
/// ```compile_fail,E0639
/// let swept = alkstore::Swept { expired: 1, purged: 0 };
/// ```
///
/// ```compile_fail,E0639
/// fn example(job: alkstore::Job) -> alkstore::Job {
///     alkstore::Job { id: 1, ..job }
/// }
/// ```
///
/// ```compile_fail,E0639
/// fn example(event: alkstore::StreamEvent) -> alkstore::StreamEvent {
///     alkstore::StreamEvent { offset: 1, ..event }
/// }
/// ```
///
/// ```compile_fail,E0004
/// use alkstore::JobState;
///
/// fn example(state: JobState) -> bool {
///     match state {
///         JobState::Pending | JobState::Processing => true,
///         JobState::Dead => false,
///     }
/// }
/// ```
#[cfg(doctest)]
pub struct OpenTypes;

/// Every future can move to another thread, for an engine that is not known as well.
#[cfg(test)]
mod spawnable {
    use super::*;

    fn send<F: Send>(_: F) {}

    #[allow(dead_code, reason = "it is checked by being compiled")]
    fn futures_are_send<E: Engine>(store: &Store<E>, mut events: EventReceiver<E>, tx: Tx<E>) {
        send(store.begin_tx());
        send(store.with_tx(async |tx| tx.publish_tx("s", &1).await));
        send(store.with_tx(async |tx| {
            let id = tx.enqueue_tx("q", EnqueueOpts::default(), "x").await?;
            tx.get_job_tx("q", id).await
        }));
        send(store.run_schedules(StopToken::new()));
        send(store.pause_schedule("s"));
        send(store.run_schedule("s"));
        #[cfg(feature = "cron")]
        send(async move {
            let queue = store.queue("q", QueueOpts::default())?;
            queue.typed().job(&1).cron("s", "@daily", "UTC").await
        });
        send(async move {
            let outbox = store.outbox("o")?;
            outbox
                .run_once("w", async |message| message.heartbeat(1).await.map(drop))
                .await
        });
        send(async move {
            events.recv().await;
            events.save_offset().await
        });
        send(store.cancel_fan_in(1));
        send(async move {
            let queue = store.queue("q", QueueOpts::default())?.typed();
            queue.each(&[1]).then(queue.job(&2)).send().await
        });
        send(tx.commit());
        send(async move {
            let queue = store.queue("q", QueueOpts::default())?;
            let jobs = queue.claim_batch("w", 5).await?;
            queue.ack_batch(&jobs).await
        });
    }

    #[allow(dead_code, reason = "it is checked by being compiled")]
    fn handles_are_send_and_sync(store: BoxedStore) {
        fn both<T: Send + Sync>(_: T) {}
        both(store.queue("q", QueueOpts::default()));
        both(store.outbox("o"));
        both(store.stream("s"));
        both(store);
    }
}
