//! The contract matrix: engine × {static dispatch, boxed} × case.
//!
//! The case names and the harness are defined in different crates, so it takes three macros to
//! combine them:
//!
//! - [`cases`] is called where the cases for a mechanism (a feature area) are defined. It stores
//!   their names in a generated `macro_rules!` macro.
//! - [`contract`] is called in an engine's tests, where the harness is known. It calls each
//!   mechanism's generated macro.
//! - The generated macro forwards the names to [`tests`], which emits the test functions.

mod expand;
mod groups;
mod parse;

use proc_macro2::{Ident, TokenStream};
use quote::quote;
use syn::Error;

use crate::errors::Errors;
pub(crate) use groups::group_of;
use parse::{CaseList, Contract, MechanismTests};

/// The feature areas that the contract covers, in dependency order.
const MECHANISMS: [&str; 17] = [
    "name",
    "payload",
    "store",
    "tx",
    "notify",
    "stream",
    "queue",
    "batch",
    "outbox",
    "lock",
    "scheduler",
    "worker",
    "operate",
    "transfer",
    "policy",
    "fan_in",
    "steps",
];

/// Expands `cases!`: makes the cases of one mechanism public, and generates the macro that passes
/// their names on.
pub(crate) fn cases(input: TokenStream) -> TokenStream {
    match syn::parse2::<CaseList>(input) {
        Ok(mut list) => {
            let mut errors = Errors::default();
            check_mechanism(&list.mechanism, &mut errors);
            list.remove_duplicates(&mut errors);
            // Expand even if there are errors, so that one mistake doesn't cause a cascade.
            let errors = errors
                .into_result()
                .map_err(Error::into_compile_error)
                .err();
            let expansion = expand::cases(&list);
            quote! { #errors #expansion }
        }
        Err(error) => error.into_compile_error(),
    }
}

/// Expands `contract!`: the test modules of one engine, each with a call for every mechanism.
pub(crate) fn contract(input: TokenStream) -> TokenStream {
    let contract = syn::parse2::<Contract>(input).and_then(|contract| {
        let mut errors = Errors::default();
        for skip in &contract.skips {
            check_mechanism(&skip.mechanism, &mut errors);
        }
        contract.check_skips(&mut errors);
        errors.into_result().map(|()| contract)
    });
    match contract {
        Ok(contract) => expand::contract(&contract),
        Err(error) => error.into_compile_error(),
    }
}

/// Expands `__contract_tests!`: the tests of one mechanism for one variant of an engine.
pub(crate) fn tests(input: TokenStream) -> TokenStream {
    let tests = syn::parse2::<MechanismTests>(input).and_then(|tests| {
        let mut errors = Errors::default();
        tests.check_skips(&mut errors);
        errors.into_result().map(|()| tests)
    });
    match tests {
        Ok(tests) => expand::tests(&tests),
        Err(error) => error.into_compile_error(),
    }
}

fn check_mechanism(name: &Ident, errors: &mut Errors) {
    if MECHANISMS.iter().all(|known| name != known) {
        let known = MECHANISMS.join("`, `");
        errors.add(
            name,
            &format!("`{name}` is not a mechanism of the contract; write one of `{known}`"),
        );
    }
}
