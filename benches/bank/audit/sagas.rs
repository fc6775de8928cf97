//! Checks that each purchase ended as its scenario allows, and that no money is left on hold.

use std::collections::{BTreeMap, HashSet};

use super::Findings;
use crate::books::{Books, Kind};
use crate::saga::{Ending, Scenario};

pub(super) fn check(books: &Books, findings: &mut Findings) {
    let set = |kind| books.of(kind).iter().copied().collect::<HashSet<_>>();
    let mut holds = set(Kind::Hold);
    let mut settlements = set(Kind::Settlement);
    let mut counts = BTreeMap::<_, u32>::new();
    for purchase in books.of(Kind::Purchase) {
        let scenario = Scenario::of(purchase);
        let was_held = holds.remove(purchase);
        let allowed: &[Ending] = match (scenario, was_held) {
            (Some(Scenario::Confirmed), true) => &[Ending::Paid],
            (Some(Scenario::Declined), true) => &[Ending::Declined],
            (Some(Scenario::Unreliable), true) => &[Ending::Paid, Ending::Declined],
            (Some(Scenario::CancelledLate), true) => &[Ending::Cancelled],
            (Some(Scenario::CancelledEarly), true) => &[Ending::Cancelled, Ending::Declined],
            (Some(Scenario::CancelledEarly), false) => &[Ending::NeverStarted],
            _ => &[],
        };
        match allowed
            .iter()
            .find(|ending| settlements.remove(&ending.settlement(*purchase)))
        {
            Some(ending) => *counts.entry(ending).or_default() += 1,
            None => findings.require(
                false,
                "a saga is not settled",
                (scenario, was_held, purchase),
            ),
        }
    }
    for entry in holds.iter().chain(&settlements) {
        findings.require(false, "a saga has an unexpected effect", entry);
    }
    for entry in set(Kind::Purchase).symmetric_difference(&set(Kind::Decision)) {
        findings.require(false, "purchases and decisions differ", entry);
    }
    let total: i64 = books.accounts.iter().map(|[_, balance]| balance).sum();
    findings.require(total == 0, "the balances don't add up to zero", total);
    println!("sagas: {counts:?}");
}
