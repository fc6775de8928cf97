//! A business row for each key, which requests and handlers lock.

use super::prelude::*;

/// All requests of a round keep one order, because they would otherwise deadlock with each other.
#[derive(Debug)]
pub(super) struct Rows {
    before_the_key: bool,
}

impl Rows {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let before_the_key = one_in(rng, 3);
        Self { before_the_key }
    }

    fn add_to(&self, steps: &mut Vec<TxAction>) {
        let position = if self.before_the_key { 0 } else { steps.len() };
        steps.insert(position, TxAction::LockRow);
    }
}

impl Feature for Rows {
    fn request(&self, _: &Round, rng: &mut Rng, request: &mut Request) {
        if request.key.is_some() && rng.bool() {
            self.add_to(&mut request.steps);
        }
    }

    fn attempt(&self, _: &mut Rng, job: &Job, plan: &mut Plan) {
        if job.unique_key.is_some() {
            self.add_to(&mut plan.steps);
        }
    }
}
