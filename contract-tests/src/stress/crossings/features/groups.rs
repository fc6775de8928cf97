//! Groups: their limit and their order (Y8, Y9).

use alkstore::EnqueueOutcome::{New, Replaced};

use super::prelude::*;

#[derive(Debug)]
pub(super) struct Groups {
    /// The greatest limit that a policy of the round has.
    limit: i64,
    hold_on_dead: bool,
}

impl Groups {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let (limit, hold_on_dead) = (pick(rng, &[1, 1, 1, 2]), rng.bool());
        Self {
            limit,
            hold_on_dead,
        }
    }

    /// Returns `true` if the job of `first` was in its group before that of `second` got its place.
    fn is_ahead(&self, calls: &[Call], first: &Call, second: &Call) -> bool {
        let id = |call: &Call| call.enqueued.map(|enqueued| enqueued.id);
        // A replacement may keep the place of the enqueue that has created its job.
        let origin = match second.outcome() {
            Some(New) => Some(second),
            Some(Replaced) => {
                (calls.iter()).find(|call| call.outcome() == Some(New) && id(call) == id(second))
            }
            _ => None,
        };
        // Stored times are whole seconds.
        let delay = first.job().and_then(|job| job.delay_s);
        let delay = Duration::from_secs(delay.map_or(0, |seconds| seconds + 1).into());
        let has_joined = |origin: &Call| first.ended.is_some_and(|at| at + delay < origin.began);
        matches!(first.outcome(), Some(New | Replaced))
            && (self.hold_on_dead || !first.was_requeued)
            && origin.is_some_and(has_joined)
    }
}

impl Feature for Groups {
    fn policy(&self, rng: &mut Rng, policy: Policy) -> Policy {
        let policy = policy.group_limit(rng.i64(1..=self.limit));
        match self.hold_on_dead {
            true => policy.hold_on_dead(),
            false => policy,
        }
    }

    fn request(&self, _: &Round, rng: &mut Rng, request: &mut Request) {
        for job in request.jobs() {
            job.group = (!one_in(rng, 5)).then(|| pick(rng, &GROUPS));
        }
    }

    fn audit(&self, round: &Round) {
        let History { calls, held, .. } = History::of(round);
        for group in GROUPS {
            let is_member = |call: &Call| call.job().is_some_and(|job| job.group == Some(group));
            let runs = Vec::from_iter(held.iter().filter(|run| is_member(&calls[run.number])));
            if most_at_once(runs.iter().copied()) > self.limit {
                round.report("a group exceeds its limit", group);
            }
            let order = Vec::from_iter(runs.iter().map(|run| &calls[run.number]));
            for (index, late) in order.iter().enumerate().filter(|_| self.limit == 1) {
                let mut before = order[..index].iter();
                if let Some(early) = before.find(|early| self.is_ahead(&calls, late, early)) {
                    round.report("a group is out of order", (early, late));
                }
            }
        }
    }
}
