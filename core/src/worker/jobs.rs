//! Running the jobs of one queue.
//!
//! One state machine knows every job that the worker has claimed from the queue. The other modules
//! do the I/O: they report events to the state machine and carry out what it decides.
//!
//! | module | role | runs on |
//! |---|---|---|
//! | [`state`] | decides everything, without I/O or clocks; start reading here | |
//! | [`tracker`] | shares the state between tasks, and wakes them | |
//! | [`producer`] | claims jobs, releases those that won't start, and drives shutdown | one task |
//! | [`executor`] | calls the handler | one task per busy slot |
//! | [`completer`] | writes acks, retries and snoozes | the producer's task |
//! | [`hand_over`] | decides whether acks go with the next claim | |
//! | [`leases`] | sends heartbeats, and enforces expiry and run limits | the background thread |
//!
//! The background thread belongs to the store, so leases are renewed even while handlers block the
//! application's runtime. `docs/decisions/workers.md` explains the trade-offs.
//!
//! # Terms
//!
//! A *claim* leases ready jobs to this worker and uses one attempt of each. A *release* returns a
//! job and refunds the attempt. Every later write names the claim, and has no effect if the job was
//! cancelled or its lease has expired; the job is then reported as *lost*. Separately from its
//! lease, a job can have an *expiry*, after which it must not start. A *wake* is a notification
//! without data that tells an idle worker to look at its queue.

mod alarms;
pub(crate) mod claimed;
mod completer;
pub(crate) mod executor;
mod hand_over;
pub(crate) mod leases;
mod orphans;
mod producer;
mod reads;
mod recent_attempts;
pub(crate) mod refusal;
mod run_limit;
mod signals;
pub(crate) mod slot_usage;
pub(crate) mod state;
pub(crate) mod tracker;

pub(crate) use producer::{
    FINAL_RELEASE_TIMEOUT, MAX_LOCK_RETRY_DELAY, QueuePart, SourceOptions, settle_leftovers,
};
