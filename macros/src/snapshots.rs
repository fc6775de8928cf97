//! Snapshots: one expansion of each macro, formatted. `ALKSTORE_BLESS=1 cargo test --workspace --lib`
//! rewrites the files; review the difference before you commit it.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "a panic is how a test fails"
)]

use std::path::Path;

use proc_macro2::TokenStream;
use quote::quote;

use crate::{contract, facade};

#[test]
fn facade_adds_an_object_safe_variant() {
    let expansion = facade::facade(
        &TokenStream::new(),
        &quote! {
            /// Jobs.
            pub trait Queues: Backend {
                /// Inserts jobs.
                fn insert_jobs(
                    &self,
                    scope: Scope<'_, Self::Conn>,
                    jobs: &[NewJob<'_>],
                ) -> impl Future<Output = Result<Vec<i64>>> + Send;

                /// Deletes a job.
                fn cancel_job(
                    &self,
                    queue: &str,
                    id: i64,
                ) -> impl Future<Output = Result<bool>> + Send;

                /// Maximum number of jobs in a queue.
                #[must_use]
                fn job_limit(&self, queue: &str) -> Option<usize>;
            }
        },
    );
    check("facade", expansion);
}

#[test]
fn cases_makes_the_listed_cases_public() {
    let expansion = contract::cases(quote! {
        queue:
        #[cover] a_claim_goes_to_one_worker,
        a_job_is_done_once,
    });
    check("cases", expansion);
}

#[test]
fn contract_includes_every_mechanism_for_both_variants() {
    let expansion = contract::contract(quote! {
        sqlite: SqliteHarness,
        skip: { queue::a_job_is_done_once = "the reason" },
    });
    check("contract", expansion);
}

#[test]
fn each_case_becomes_a_test() {
    let expansion = contract::tests(quote! {
        [queue: a_claim_goes_to_one_worker, a_job_is_done_once]
        static_dispatch { queue::a_job_is_done_once = "the reason" }
    });
    check("contract_tests", expansion);
}

#[test]
fn a_case_is_ignored_if_its_extension_is_not_listed() {
    let expansion = contract::tests(quote! {
        [queue: #[needs(Cron)] runs, #[needs(Cron, Policies)] is_ignored] boxed {} [Cron]
    });
    check("extensions", expansion);
}

/// Returns the functions in an expansion of `__contract_tests!` that aren't ignored.
fn enabled_tests(input: TokenStream) -> Vec<String> {
    let module: syn::ItemMod = syn::parse2(contract::tests(input)).unwrap();
    let items = module.content.unwrap().1.into_iter();
    let is_ignore = |attribute: &syn::Attribute| attribute.path().is_ident("ignore");
    Vec::from_iter(items.filter_map(|item| match item {
        syn::Item::Fn(test) if !test.attrs.iter().any(is_ignore) => {
            Some(test.sig.ident.to_string())
        }
        _ => None,
    }))
}

#[test]
fn a_group_enables_its_extensions() {
    let tests = enabled_tests(quote! {
        [queue: #[needs(Cron, ScheduleRules)] a, #[needs(Cron, Runs)] b, #[needs(Cron, Rewind)] c]
        static_dispatch {} [Schedules, Rewind]
    });
    assert_eq!(tests, ["a", "c"]);
}

#[test]
fn a_sample_has_a_case_for_each_set_of_extensions() {
    let tests = enabled_tests(quote! {
        [queue: a, b, #[needs(Cron)] c, #[needs(Cron)] d, #[needs(Cron, Runs)] e, #[needs(Runs, Cron)] f]
        sample {}
    });
    assert_eq!(tests, ["a", "c", "e"]);
}

#[test]
fn the_cover_has_only_the_marked_cases() {
    for variant in [quote!(cover), quote!(static_cover)] {
        let tests = enabled_tests(quote! {
            [queue: a, #[cover] b, #[needs(Cron)] c, #[cover] #[needs(Cron)] d] #variant {}
        });
        assert_eq!(tests, ["b", "d"]);
    }
}

#[test]
fn attributes_apply_to_every_test() {
    let tests = enabled_tests(quote! { [queue: a, #[needs(Cron)] b] #[ignore] boxed {} [Cron] });
    assert_eq!(tests, [""; 0]);
}

#[test]
fn the_name_of_a_renamed_dependency_is_used_everywhere() {
    let calls = contract::contract(quote! {
        sqlite: SqliteHarness,
        crate: renamed::suite,
        skip: { queue::a_job_is_done_once = "the reason" },
    });
    let tests = contract::tests(quote! {
        [queue: a_claim_goes_to_one_worker] static_dispatch {} renamed::suite
    });
    for expansion in [calls, tests] {
        let expansion = prettyplease::unparse(&syn::parse2(expansion).unwrap());
        assert!(expansion.contains("renamed::suite::"), "{expansion}");
        assert!(
            !expansion.contains("alkstore_contract_tests"),
            "{expansion}"
        );
    }
}

fn check(name: &str, expansion: TokenStream) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/snapshots");
    let file = file.join(format!("{name}.expanded.rs"));
    let expansion = prettyplease::unparse(&syn::parse2(expansion).unwrap());
    if std::env::var_os("ALKSTORE_BLESS").is_some() {
        std::fs::write(&file, &expansion).unwrap();
    }
    let expected = std::fs::read_to_string(&file).unwrap_or_default();
    assert!(
        expansion == expected,
        "{} differs from this expansion:\n{expansion}",
        file.display()
    );
}
