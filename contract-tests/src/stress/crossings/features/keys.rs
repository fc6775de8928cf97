//! Unique keys: the runs of a key follow each other, in the order of their enqueues.

use super::prelude::*;

const KEYS: [&str; 3] = ["x", "y", "z"];

#[derive(Debug)]
pub(super) struct Keys {
    /// Handlers ask for a further run of their own key.
    in_handlers: bool,
}

impl Keys {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let in_handlers = !one_in(rng, 3);
        Self { in_handlers }
    }
}

impl Feature for Keys {
    fn request(&self, _: &Round, rng: &mut Rng, request: &mut Request) {
        if !one_in(rng, 3) {
            request.key = Some(pick(rng, &KEYS).to_owned());
            (request.jobs()).for_each(|job| job.on_conflict = pick(rng, &RULES));
        }
    }

    fn attempt(&self, rng: &mut Rng, job: &Job, plan: &mut Plan) {
        if self.in_handlers && job.unique_key.is_some() && one_in(rng, 3) {
            plan.steps.push(TxAction::Enqueue(NewJob {
                on_conflict: pick(rng, &RULES),
                ..NewJob::default()
            }));
        }
    }

    fn audit(&self, round: &Round) {
        let History { calls, held, .. } = History::of(round);
        for key in KEYS {
            let runs = Vec::from_iter(held.iter().filter(|run| run.key.as_deref() == Some(key)));
            if most_at_once(runs.iter().copied()) > 1 {
                round.report("a key runs twice at once", key);
            }
            for pair in runs.windows(2) {
                let [first, second] = [0, 1].map(|nth| &calls[pair[nth].number]);
                if second.precedes(first) && !second.was_requeued {
                    round.report("a key runs with an outdated payload", (first, second));
                }
            }
        }
    }
}
