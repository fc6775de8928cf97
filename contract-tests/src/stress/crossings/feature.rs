//! The interface between a round and its features.

use std::fmt::Debug;
use std::sync::Arc;

use alkstore::worker::{Outcome, Worker};
use alkstore::{BoxedEngine, BoxedStore, Job, Policy, Result};
use fastrand::Rng;
use futures::future::{LocalBoxFuture, ready};

use super::request::{Request, TxAction};
use super::round::Round;

pub(super) type RoundWorker = Worker<BoxedEngine, Arc<Round>>;
/// The future of a hook. Its error is a finding.
pub(super) type Task<'a, T = ()> = LocalBoxFuture<'a, Result<T>>;

/// The calls and the result of an attempt at a job of the queue `work`.
pub(super) struct Plan {
    /// Calls on the job's own key. Only a handler in a transaction makes them.
    pub(super) steps: Vec<TxAction>,
    pub(super) outcome: Outcome,
}

/// A part of the library that a round may use. Each hook does nothing by default.
pub(super) trait Feature: Debug + Send + Sync {
    /// Adds to a policy of the queue `work`.
    fn policy(&self, _: &mut Rng, policy: Policy) -> Policy {
        policy
    }

    /// Changes a request to the queue `work`.
    fn request(&self, _: &Round, _: &mut Rng, _: &mut Request) {}

    /// Changes an attempt at a job of the queue `work`.
    fn attempt(&self, _: &mut Rng, _: &Job, _: &mut Plan) {}

    /// Adds handlers or options to a worker that is about to start.
    fn worker(&self, _: &BoxedStore, worker: RoundWorker) -> Result<RoundWorker> {
        Ok(worker)
    }

    /// Returns the name of the feature's consumer of the stream `events`.
    fn consumer(&self) -> Option<&'static str> {
        None
    }

    /// Returns `true` if attempts may lose their claims, so that a plain handler can run twice.
    fn loses_claims(&self) -> bool {
        false
    }

    /// Runs beside the requests. It ends soon after [`Round::goes_on`] returns `false`.
    fn run<'a>(&'a self, _: &'a Arc<Round>, _: Rng) -> Task<'a> {
        Box::pin(ready(Ok(())))
    }

    /// Ends jobs that workers leave alone. It is called repeatedly after the requests.
    fn tidy<'a>(&'a self, _: &'a Round) -> Task<'a> {
        Box::pin(ready(Ok(())))
    }

    /// Reports broken guarantees, after the workers have stopped.
    fn audit(&self, _: &Round) {}
}
