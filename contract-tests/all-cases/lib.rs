//! Compiles every contract case for the boxed store, once for all test programs.
//!
//! Cases are generic, so each program would otherwise compile them again. An unoptimized program
//! reuses these instances if it has `use alkstore_all_cases as _`. The suite itself compiles only
//! the cover, which keeps plain `cargo test` quick.

pub mod requeued_children;

use alkstore_contract_tests::{__table, Erased};

/// Never called. It only needs to be compiled.
pub fn instantiate() {
    if const { cfg!(debug_assertions) && option_env!("ALKSTORE_CASES").is_none() } {
        __table::<Erased>();
    }
}
