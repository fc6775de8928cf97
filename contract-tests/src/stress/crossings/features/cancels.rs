//! Cancels by id and by key, from requests and from the job's own handler.

use super::prelude::*;

#[derive(Debug)]
pub(super) struct Cancels;

impl Feature for Cancels {
    fn request(&self, round: &Round, rng: &mut Rng, request: &mut Request) {
        if request.key.is_some() && one_in(rng, 8) {
            let position = rng.usize(..=request.steps.len());
            request.steps.insert(position, TxAction::CancelKey);
        } else if one_in(rng, 6)
            && let Some(call) = rng.choice(round.work.latest(6))
            // A later job may get the id of one that was rolled back.
            && call.commit == Commit::Yes
            && let Some(enqueued) = call.enqueued
        {
            (request.key, request.steps) = (call.key, vec![TxAction::Cancel(enqueued.id)]);
        }
    }

    fn attempt(&self, rng: &mut Rng, job: &Job, plan: &mut Plan) {
        if job.unique_key.is_some() && one_in(rng, 8) {
            plan.steps.push(TxAction::CancelKey);
        }
    }
}
