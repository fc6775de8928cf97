//! The comparison over random sequences notices wrong engines, and shortens the sequences.
#![allow(clippy::expect_used, clippy::print_stdout, reason = "these are tests")]

use alkstore_contract_tests::model::compare;
use alkstore_contract_tests::reference::{Fault, ReferenceHarness};
use alkstore_contract_tests::{Harness as _, model};

#[test]
fn an_engine_that_keeps_the_contract_passes() {
    model::run::<ReferenceHarness>();
}

#[test]
fn a_mutant_is_noticed_by_a_short_sequence() {
    for fault in [
        Fault::RollbackKeepsEvents,
        Fault::LapsedHandleActs,
        Fault::RetryAddsToRunAt,
        Fault::SavedOffsetMovesBack,
        Fault::RewindIgnored,
        Fault::StaleTokenReleases,
        Fault::UpsertResetsBoundary,
        Fault::SnoozeIgnoresDelay,
        Fault::NextRunLost,
        Fault::UniqueForIgnored,
    ] {
        let mutant = async || ReferenceHarness::with_fault(Some(fault));
        let difference = compare(ReferenceHarness::new, mutant).expect_err("the engine is wrong");
        println!("{fault:?}: {difference}");
        let operations = difference
            .lines()
            .filter(|line| line.starts_with("  "))
            .count();
        assert!((1..=10).contains(&operations), "{operations} operations");
    }
}
