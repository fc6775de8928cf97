//! Stubs for a rejected trait. Without them, every use of the object-safe trait or the boxed engine
//! would cause another compile error.

use proc_macro2::TokenStream;
use quote::quote;
use syn::{ItemTrait, Signature, TraitItem};

use super::ast::future_output;
use super::expand::names;

/// Generates an object-safe trait without methods, and an implementation for the boxed engine that
/// does nothing.
pub(super) fn expand(item: &ItemTrait) -> TokenStream {
    let name = &item.ident;
    let (module, dyn_trait) = names(name);
    let methods: Option<Vec<_>> = item.items.iter().map(implement).collect();
    let plain = item.generics.params.is_empty() && item.unsafety.is_none();
    let boxed = methods.filter(|_| plain).map(|methods| {
        quote! {
            #[allow(unused)]
            impl #name for crate::boxed::BoxedEngine {
                #(#methods)*
            }
        }
    });
    quote! {
        pub(crate) mod #module {
            #[allow(unused)]
            use super::*;

            pub(crate) trait #dyn_trait: Send + Sync {}

            impl<E: Send + Sync> #dyn_trait for E {}

            #boxed
        }
    }
}

/// Generates an implementation of a trait item, if that is possible.
fn implement(item: &TraitItem) -> Option<TokenStream> {
    match item {
        TraitItem::Fn(method) => {
            // An implementation may omit the bounds of the trait's method.
            let mut signature = method.sig.clone();
            signature.generics.where_clause = None;
            let body = body(&signature)?;
            Some(quote! { #signature { #body } })
        }
        TraitItem::Const(it) => {
            let name = &it.ident;
            let ty = &it.ty;
            Some(quote! { const #name: #ty = ::std::unimplemented!(); })
        }
        _ => None,
    }
}

/// Generates a body that compiles for any return type but `impl Trait`.
fn body(signature: &Signature) -> Option<TokenStream> {
    let returns = &signature.output;
    if future_output(returns).is_some() {
        return Some(quote! { ::std::future::pending() });
    }
    let concrete = !quote! { #returns }.to_string().contains("impl ");
    concrete.then(|| quote! { ::std::unimplemented!() })
}
