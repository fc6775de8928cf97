//! Compares each workflow's committed effects with its script and the requests that it was sent.

use std::collections::BTreeSet;

use super::super::prelude::*;
use super::{Record, SAGAS};

pub(super) fn check(round: &Round, policy: Policy, records: &[Record]) {
    let mut effects = round.attempts.of(SAGAS);
    effects.retain(|effect| effect.has_effect);
    for (number, record) in records.iter().enumerate() {
        let own = effects.iter().filter(|effect| effect.number == number);
        let names = Vec::from_iter(own.filter_map(|effect| effect.key.as_deref()));
        if !are_effects_valid(record, &names) {
            round.report("a saga has the wrong effects", (names, record));
        }
        let pairs = BTreeSet::from_iter(&record.tries);
        let generations = BTreeSet::from_iter(pairs.iter().map(|(generation, _)| generation));
        let keys = BTreeSet::from_iter(pairs.iter().map(|(_, key)| key));
        if generations.len() != pairs.len() || keys.len() != pairs.len() {
            round.report("generations and step keys don't match one to one", pairs);
        }
    }
    // A step that committed held its claim throughout, so it had a place in the group.
    for group in GROUPS {
        let in_group = effects
            .iter()
            .filter(|effect| records[effect.number].group == Some(group));
        if policy
            .group_limit
            .is_some_and(|limit| most_at_once(in_group) > limit)
        {
            round.report("workflows exceed their group's limit", group);
        }
    }
}

/// Each generation reserves and then either confirms or compensates. The last one also finishes or
/// cleans up.
fn are_effects_valid(record: &Record, mut effects: &[&str]) -> bool {
    if record.is_cancelled_unstarted || record.may_end_unstarted && record.returned.is_none() {
        return effects.is_empty() && record.tries.is_empty();
    }
    for generation in 0..record.script.generations {
        let is = |effect: &str, name| effect == format!("{generation} {name}");
        let [first, second, rest @ ..] = effects else {
            return false;
        };
        // A try is repeated if its worker stops, so this count has no upper bound.
        let tries = record.tries.iter().filter(|(of, _)| *of == generation);
        let may_compensate = tries.count() >= record.script.tries_before_failure();
        let is_decided = is(second, "confirm") || may_compensate && is(second, "compensate");
        if !is(first, "reserve") || !is_decided {
            return false;
        }
        match rest {
            [last] if is(last, "clean up") => return record.is_cancel_requested,
            [last] if is(last, "finish") => return !record.must_be_cancelled,
            _ => effects = rest,
        }
    }
    false
}
