//! Random sequences of operations, compared with the reference engine.

use alkstore_contract_tests::{Boxed, model};

use crate::harness::SqliteHarness;

#[test]
fn random_sequences_give_the_results_of_the_reference() {
    model::run::<SqliteHarness>();
}

#[test]
fn random_sequences_give_the_same_results_on_the_boxed_store() {
    model::run::<Boxed<SqliteHarness>>();
}

#[test]
fn policies_and_groups_agree_with_the_model() {
    alkstore_contract_tests::model::run_policies::<SqliteHarness>();
}
