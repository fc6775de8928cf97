//! Checks the surviving database once all work has finished.

use std::collections::BTreeSet;

use crate::record::Record;
use crate::scenarios::Scenario;
use crate::trial::FIRST_NEW_ORDER;

/// What must happen to each order that survives.
#[derive(Clone, Copy)]
pub(crate) enum Expected {
    /// It has one of these sequences of effects, and a new order has the first. Effects that are
    /// joined by `+`, alphabetically, may come in any order.
    OneOf(&'static [&'static str]),
    /// It has no effect twice.
    Distinct,
    /// A non-transactional handler has finished it at least once.
    Handled,
}

/// Adds to the record's violations, and returns a summary of the effects.
pub(crate) async fn run(record: &Record, scenario: &Scenario) -> String {
    let (orders, effects) = (record.orders().await, record.effects().await);
    for (order, name) in &effects {
        let violation = format!("lost order {order} has the effect {name}");
        record.require(orders.contains(order), violation);
    }
    let mut summary = Vec::new();
    for &order in &orders {
        let own = effects.iter().filter(|effect| effect.0 == order);
        let names = Vec::from_iter(own.map(|effect| effect.1.as_str()));
        let mut violation = format!("order {order} has the effects {names:?}");
        let is_right = match scenario.expected {
            Expected::OneOf(outcomes) if order >= FIRST_NEW_ORDER => matches(&names, outcomes[0]),
            Expected::OneOf(outcomes) => outcomes.iter().any(|outcome| matches(&names, outcome)),
            Expected::Distinct => BTreeSet::from_iter(&names).len() == names.len(),
            Expected::Handled => {
                violation = format!("order {order} was never handled");
                record.memory().handled.contains(&order)
            }
        };
        record.require(is_right, violation);
        summary.push(format!("{order} [{}]", names.join(" ")));
    }
    if scenario.is_ordered {
        let is_sorted = effects.is_sorted_by_key(|effect| effect.0);
        record.require(is_sorted, format!("effects are out of order: {effects:?}"));
    }
    let leftovers = record.texts("TABLE leftovers").await;
    record.memory().violations.extend(leftovers);
    summary.join(", ")
}

fn matches(names: &[&str], outcome: &str) -> bool {
    let mut names = names.iter().copied();
    let has_all = outcome.split_whitespace().all(|stage| {
        let mut found = Vec::from_iter(names.by_ref().take(stage.split('+').count()));
        found.sort_unstable();
        found.join("+") == stage
    });
    has_all && names.next().is_none()
}
