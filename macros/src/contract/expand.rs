//! Code generation for the contract matrix.

use std::collections::BTreeSet;

use proc_macro2::{Ident, TokenStream};
use quote::{ToTokens, format_ident, quote};
use syn::ext::IdentExt;

use super::MECHANISMS;
use super::parse::{
    Case, CaseList, Contract, Extensions, MechanismTests, Selection, Skip, default_path,
};

/// Generates a public wrapper for each listed case. A case that is not listed stays private, so the
/// compiler reports it as unused.
pub(super) fn cases(list: &CaseList) -> TokenStream {
    let CaseList {
        wrapper,
        mechanism,
        cases,
    } = list;
    let names = Vec::from_iter(cases.iter().map(|case| &case.name));
    let paths = names.iter().map(|name| case_path(mechanism, name));
    let cover = cases
        .iter()
        .filter(|case| case.in_cover)
        .map(|Case { name, .. }| {
            let path = case_path(mechanism, name);
            quote! { (#path, cases::#name) }
        });
    let calls = names.iter().map(|name| match wrapper {
        Some(wrapper) => quote! { #wrapper(super::#name(harness)) },
        None => quote! { super::#name(harness) },
    });
    let guards = cases.iter().map(|Case { needs, .. }| {
        quote! {#(
            if crate::Extension::#needs.skips(harness) {
                return ::std::boxed::Box::pin(::std::future::ready(()));
            }
        )*}
    });
    let cases_macro = cases_macro(mechanism);
    let future = quote! {
        ::std::pin::Pin<::std::boxed::Box<dyn ::std::future::Future<Output = ()> + ::std::marker::Send + '_>>
    };
    quote! {
        #[doc(hidden)]
        pub const CASES: &[&str] = &[#(#paths),*];

        #[doc(hidden)]
        pub mod cases {
            #(
                pub fn #names<H: crate::Harness>(harness: &H) -> #future {
                    #guards
                    ::std::boxed::Box::pin(#calls)
                }
            )*
        }

        #[doc(hidden)]
        pub fn table<H: crate::Harness>() -> ::std::vec::Vec<(&'static str, crate::CaseFn<H>)> {
            let cases: [crate::CaseFn<H>; CASES.len()] = [#(cases::#names),*];
            ::std::iter::zip(CASES.iter().copied(), cases).collect()
        }

        #[doc(hidden)]
        pub fn __cover<H: crate::Harness>() -> ::std::vec::Vec<(&'static str, crate::CaseFn<H>)> {
            let cases: &[(&str, crate::CaseFn<H>)] = &[#(#cover),*];
            cases.to_vec()
        }

        #[doc(hidden)]
        #[macro_export]
        macro_rules! #cases_macro {
            ($($variant:tt)*) => {
                $crate::__contract_tests! { [#mechanism: #(#cases),*] $($variant)* }
            };
        }
    }
}

/// Generates an engine's test modules. The harness type is aliased at the call site, because its
/// path could resolve differently inside those modules.
pub(super) fn contract(contract: &Contract) -> TokenStream {
    let Contract {
        engine, harness, ..
    } = contract;
    let alias = format_ident!("{}UnderTest", camel_case(engine));
    let (unboxed, boxed) = match contract.selection {
        Selection::All => (Some("static_dispatch"), "boxed"),
        Selection::StaticSample => (Some("sample"), "boxed"),
        Selection::StaticCover => (Some("static_cover"), "boxed"),
        Selection::OnlyBoxed => (None, "boxed"),
        Selection::OnlyCover => (None, "cover"),
    };
    let unboxed = unboxed.map(|cases| variant(contract, &alias, "static_dispatch", cases));
    let boxed = variant(contract, &alias, "boxed", boxed);
    // Naming the variants makes a misspelled extension a compile error.
    let extensions = contract.extensions.as_ref().map(|Extensions(names)| {
        let path = contract.path.clone().unwrap_or_else(default_path);
        quote! { const _: &[#path::Extension] = &[#(#path::Extension::#names),*]; }
    });
    quote! {
        type #alias = #harness;
        #extensions
        // Cargo builds the tests again when the variable changes.
        const _: ::std::option::Option<&str> = ::std::option_env!("ALKSTORE_CASES");

        mod #engine {
            #unboxed
            #boxed
        }
    }
}

/// Generates the `static_dispatch` or `boxed` module, which calls each mechanism's macro.
fn variant(contract: &Contract, alias: &Ident, module: &str, variant: &str) -> TokenStream {
    let module = format_ident!("{module}");
    let variant = format_ident!("{variant}");
    let extensions = &contract.extensions;
    let attributes = &contract.attributes;
    let given = &contract.path;
    let path = given.clone().unwrap_or_else(default_path);
    let calls = MECHANISMS.iter().map(|mechanism| {
        let cases_macro = cases_macro(mechanism);
        let skips = contract.skips.iter();
        let skips = skips.filter(|skip| skip.mechanism == mechanism);
        quote! {
            #path::#cases_macro! { #(#attributes)* #variant { #(#skips),* } #extensions #given }
        }
    });
    quote! {
        mod #module {
            type Harness = super::super::#alias;
            #(#calls)*
        }
    }
}

/// Generates a module with a test for each case of one mechanism.
pub(super) fn tests(tests: &MechanismTests) -> TokenStream {
    let mechanism = &tests.list.mechanism;
    let crate_path = &tests.path;
    let attributes = &tests.attributes;
    let run = if tests.is_boxed() {
        quote! { #crate_path::Erased::run }
    } else {
        quote! { #crate_path::run }
    };
    let cases = tests.cases().map(|case| {
        let ignore = tests
            .skip_reason(case)
            .map(|reason| quote! { #[ignore = #reason] });
        let case = &case.name;
        let path = case_path(mechanism, case);
        if !is_selected(&path) {
            return quote! {
                #[test]
                #[ignore = "not selected by ALKSTORE_CASES"]
                fn #case() {
                    ::std::panic!("build without ALKSTORE_CASES to run it on {}", ::std::any::type_name::<super::Harness>());
                }
            };
        }
        quote! {
            #[test]
            #ignore
            #(#attributes)*
            fn #case() {
                #run::<super::Harness>(#path, |harness| {
                    #crate_path::#mechanism::cases::#case(harness)
                });
            }
        }
    });
    let extensions_test = extensions_test(tests);
    quote! { mod #mechanism { #(#cases)* #extensions_test } }
}

/// Generates a test that compares the `extensions` list with `Harness::has`. Without it, an
/// outdated list would silently keep cases from running.
fn extensions_test(tests: &MechanismTests) -> Option<TokenStream> {
    let Extensions(listed) = tests.extensions.as_ref()?;
    let needed = BTreeSet::from_iter(tests.list.cases.iter().flat_map(|case| &case.needs));
    if needed.is_empty() || !tests.is_boxed() {
        return None;
    }
    let crate_path = &tests.path;
    let attributes = &tests.attributes;
    let is_listed = needed.iter().map(|name| listed.contains(name));
    Some(quote! {
        #[test]
        #(#attributes)*
        fn the_listed_extensions_match_the_harness() {
            #crate_path::run::<super::Harness>("extensions", |harness| {
                for (extension, is_listed) in [#((#crate_path::Extension::#needed, #is_listed)),*] {
                    ::std::assert!(
                        #crate_path::Harness::has(harness, extension) == is_listed,
                        "`Harness::has` and the `extensions` list disagree about {:?}",
                        extension,
                    );
                }
                ::std::boxed::Box::pin(::std::future::ready(()))
            });
        }
    })
}

/// Returns whether `path` contains one of the comma-separated filters in `ALKSTORE_CASES`. Every
/// case is selected if the variable is unset.
fn is_selected(path: &str) -> bool {
    std::env::var("ALKSTORE_CASES").map_or(true, |parts| {
        parts.split(',').any(|part| path.contains(part))
    })
}

/// Name of the macro that passes on the names of a mechanism's cases.
fn cases_macro(mechanism: impl ToString) -> Ident {
    format_ident!("__alkstore_{}_cases", mechanism.to_string())
}

fn case_path(mechanism: &Ident, case: &Ident) -> String {
    format!("{mechanism}::{case}")
}

fn camel_case(name: &Ident) -> String {
    let name = name.unraw().to_string();
    let words = name.split('_').map(|word| {
        let (first, rest) = word.split_at(word.chars().next().map_or(0, char::len_utf8));
        first.to_uppercase() + rest
    });
    words.collect()
}

impl ToTokens for Case {
    fn to_tokens(&self, tokens: &mut TokenStream) {
        let Self {
            name,
            in_cover,
            needs,
        } = self;
        let cover = in_cover.then(|| quote! { #[cover] });
        let attribute = (!needs.is_empty()).then(|| quote! { #[needs(#(#needs),*)] });
        tokens.extend(quote! { #cover #attribute #name });
    }
}

impl ToTokens for Extensions {
    fn to_tokens(&self, tokens: &mut TokenStream) {
        let Self(names) = self;
        tokens.extend(quote! { [#(#names),*] });
    }
}

impl ToTokens for Skip {
    fn to_tokens(&self, tokens: &mut TokenStream) {
        let Self {
            mechanism,
            case,
            reason,
        } = self;
        tokens.extend(quote! { #mechanism::#case = #reason });
    }
}
