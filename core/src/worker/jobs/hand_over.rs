//! Sending acks together with the next claim, to a database server.
//!
//! Under a limit or in a busy group, the next job can't be claimed before the previous one is acked.
//! Doing both in one statement saves a round trip and a commit, during which a handler could run.
//!
//! That only pays off with a backlog. Otherwise each ack would bring a claim that finds nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::timeout;

use super::claimed::{ClaimedJob, queue_time};
use super::state::Next;
use super::tracker::{State, Tracker};
use crate::engine::Engine;

/// How long acks wait for a claim to take them. A claim that is any slower is probably blocked.
const MAX_WAIT: Duration = Duration::from_millis(50);

/// A claim with more jobs than this comes from many groups. The slots then have other jobs to run, and the server is
/// faster if it works on acks and claims in parallel.
const MAX_GROUPED_JOBS: usize = 16;

/// Whether a queue's acks currently go with its claims.
#[derive(Debug, Default)]
pub(super) struct HandOver(AtomicBool);

impl HandOver {
    pub(super) fn is_on(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Learns from the reply to a claim.
    pub(super) fn update(&self, jobs: &[Arc<ClaimedJob>], had_acks: bool, is_mostly_grouped: bool) {
        let is_on = match jobs.first() {
            None => self.is_on() && !had_acks,
            Some(first) => {
                let has_waited = |job: &Arc<ClaimedJob>| !queue_time(&job.job).is_zero();
                let has_backlog = self.is_on() || jobs.iter().any(has_waited);
                let awaits_acks =
                    first.job.is_limited || is_mostly_grouped && jobs.len() <= MAX_GROUPED_JOBS;
                has_backlog && awaits_acks
            }
        };
        self.0.store(is_on, Ordering::Relaxed);
    }

    /// Gives the claim loop a chance to take the queued acks.
    pub(super) async fn offer_acks<E: Engine>(&self, tracker: &Tracker<E>) {
        let must_wait = |state: &State| {
            let claims_soon =
                state.is_claim_in_flight() || matches!(state.next(), Next::Claim | Next::AwaitJobs);
            self.is_on() && state.has_queued_acks() && claims_soon
        };
        if tracker.read(must_wait) {
            let taken = tracker.wait_until(|state| !must_wait(state));
            timeout(MAX_WAIT, taken).await.ok();
        }
    }
}
