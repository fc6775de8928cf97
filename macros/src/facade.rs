//! `#[facade]`: the object-safe variant of an engine trait.
//!
//! [`check`] and [`types`] reject anything that can't be type-erased. [`ast`] extracts the method
//! signatures, and [`expand`] generates code from them. If the trait is rejected, [`placeholder`]
//! generates stubs to prevent follow-on errors.

mod ast;
mod check;
mod expand;
mod placeholder;
mod types;

use proc_macro2::TokenStream;
use quote::quote;
use syn::{Error, ItemTrait};

/// Returns the trait itself, unchanged, with its object-safe variant or with compile errors.
pub(crate) fn facade(arguments: &TokenStream, item: &TokenStream) -> TokenStream {
    if !arguments.is_empty() {
        let error = Error::new_spanned(arguments, "`#[facade]` takes no arguments; remove them");
        let error = error.into_compile_error();
        return quote! { #item #error };
    }
    let generated = match syn::parse2::<ItemTrait>(item.clone()) {
        Err(error) => error.into_compile_error(),
        Ok(item) => match check::check(&item) {
            Err(error) => {
                let placeholder = placeholder::expand(&item);
                let error = error.into_compile_error();
                quote! { #error #placeholder }
            }
            Ok(()) => expand::expand(&ast::EngineTrait::read(&item)),
        },
    };
    quote! { #item #generated }
}
