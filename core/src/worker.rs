//! Workers: run a service's background work until it stops.
//!
//! A [`Worker`] claims jobs, runs their handlers, keeps the claims alive, and completes the jobs by the
//! results. It also delivers the messages of outboxes, processes and trims streams, fires schedules and
//! sweeps, so that a service has one call to start and one token to stop.
//!
//! ```
//! use std::time::Duration;
//!
//! use alkstore::{Engine, QueueOpts, Result, StopToken, Store};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct Welcome {
//!     name: String,
//! }
//!
//! async fn work<E: Engine>(store: Store<E>, stop: StopToken) -> Result<()> {
//!     let mail = store.queue("mail", QueueOpts::default())?.typed::<Welcome>();
//!     let summary = store
//!         .worker("mailer", ())
//!         .handle(mail.slots(8), async |_attempt, welcome| {
//!             println!("welcome, {}", welcome.name);
//!             Ok(())
//!         })
//!         .schedules()
//!         .grace(Duration::from_secs(20))
//!         .run(stop)
//!         .await?;
//!     println!("{} jobs done", summary.done);
//!     Ok(())
//! }
//! ```
//!
//! # What happens when
//!
//! | event | effect |
//! |---|---|
//! | a handler returns an error or panics | the job is retried after its back-off, then a dead letter |
//! | a payload does not decode | the same, for that job only |
//! | a handler ignores its token | its future is dropped after [`Worker::abort_after`] |
//! | a handler blocks its thread | its claim and all others are kept; its own up to [`Slots::run_limit`] |
//! | the database is away | calls are repeated; claims that lapse meanwhile run again elsewhere |
//! | the worker stops | no new claims; jobs that do not end in time are ready again at once |
//! | the process dies | its jobs are ready again after their lease |
//! | a job kills the process each time | it becomes a dead letter; the jobs beside it run apart and survive |

mod consumer;
mod context;
mod deprecated;
mod drain;
mod failure;
mod handler;
mod jobs;
mod registration;
mod report;
mod retry;
mod run;
mod shared;
mod source;
mod steps;
mod summary;
mod upkeep;

pub use consumer::SkippedEvent;
pub use context::{Attempt, AttemptBatch, Received, ReceivedBatch};
#[allow(deprecated, reason = "former names")]
pub use deprecated::{ConsumerOpts, TxHandler};
pub use drain::drained::{Drained, FailedAttempt};
pub use failure::Failure;
pub use handler::{AttemptResult, Done, Outcome, Outcomes, TxFn};
pub use registration::Worker;
#[cfg(feature = "tower")]
#[allow(deprecated, reason = "a former name")]
pub use registration::tower::{service, service_handler};
pub use source::Source;
pub use source::deaths::Deaths;
pub use source::events::{ByKey, Consumer, InBatches, OneByOne};
pub use source::jobs::{Batches, Slots};
pub use summary::Summary;
pub use upkeep::trim::TrimOpts;

pub(crate) use failure::catch_panic;
pub(crate) use report::Reports;

use retry::caught;
use shared::Shared;
