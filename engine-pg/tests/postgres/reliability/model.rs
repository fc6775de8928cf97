//! Random sequences of operations, compared with the reference engine.

use alkstore_contract_tests::model;

use crate::harness::PostgresHarness;

#[test]
fn random_sequences_give_the_results_of_the_reference() {
    model::run::<PostgresHarness>();
}

#[test]
fn policies_and_groups_agree_with_the_model() {
    alkstore_contract_tests::model::run_policies::<PostgresHarness>();
}
