//! A rate for each group (GR1). The other features check that it breaks no order and strands no job.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Mutex;

use alkstore::engine::locked;

use super::prelude::*;

type Claims = BTreeSet<(i64, i64)>;

pub(super) struct GroupRates {
    /// The greatest rate in a second that a policy of the round has.
    claims: i64,
    /// The claims of each group in each second, as id and number.
    seen: Mutex<BTreeMap<(String, i64), Claims>>,
}

impl GroupRates {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        Self {
            claims: pick(rng, &[10, 20, 100]),
            seen: Mutex::default(),
        }
    }
}

impl fmt::Debug for GroupRates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GroupRates({})", self.claims)
    }
}

impl Feature for GroupRates {
    fn policy(&self, rng: &mut Rng, policy: Policy) -> Policy {
        policy.group_rate(self.claims - rng.i64(0..2), Duration::from_secs(1))
    }

    fn attempt(&self, _: &mut Rng, job: &Job, _: &mut Plan) {
        // A batch calls its handler again for the same claim.
        if let Some(key) = job.group.clone().zip(job.claimed_at) {
            locked(&self.seen)
                .entry(key)
                .or_default()
                .insert((job.id, job.claims));
        }
    }

    fn audit(&self, round: &Round) {
        let most = usize::try_from(self.claims).unwrap();
        for second in locked(&self.seen)
            .iter()
            .filter(|(_, claims)| claims.len() > most)
        {
            round.report("a group exceeds its rate", second);
        }
    }
}
