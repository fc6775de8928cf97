//! Generates the object-safe variant of an engine trait.

use proc_macro2::{Ident, TokenStream};
use quote::{format_ident, quote};
use syn::visit_mut::{self, VisitMut};
use syn::{Lifetime, ParenthesizedGenericArguments, Type, TypeBareFn, TypeReference, parse_quote};

use super::ast::{Argument, EngineTrait, Method, Returns};

/// Generates a module with the object-safe trait, its implementation for every engine, and the
/// implementation of the engine trait for `BoxedEngine`.
pub(super) fn expand(engine_trait: &EngineTrait) -> TokenStream {
    let name = &engine_trait.name;
    let methods = &engine_trait.methods;
    let (module, dyn_trait) = names(name);
    let doc = format!(" Object-safe variant of `{name}`.");
    let declared = methods.iter().map(declare);
    let erased = methods.iter().map(|method| erase(name, method));
    let forwarded = methods.iter().map(|method| forward(&dyn_trait, method));
    quote! {
        #[doc = #doc]
        pub(crate) mod #module {
            use super::*;

            pub(crate) trait #dyn_trait: Send + Sync {
                #(#declared)*
            }

            impl<E: #name> #dyn_trait for E {
                #(#erased)*
            }

            impl #name for crate::boxed::BoxedEngine {
                #(#forwarded)*
            }
        }
    }
}

/// Names of the generated module and of the object-safe trait.
pub(super) fn names(engine_trait: &Ident) -> (Ident, Ident) {
    let mut snake = String::new();
    for letter in engine_trait.to_string().chars() {
        if letter.is_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.extend(letter.to_lowercase());
    }
    (
        format_ident!("{snake}_dyn"),
        format_ident!("Dyn{engine_trait}"),
    )
}

/// Generates the declaration of a method in the object-safe trait.
fn declare(method: &Method) -> TokenStream {
    let attributes = &method.attributes;
    let signature = dyn_signature(method);
    quote! { #(#attributes)* #signature; }
}

/// Generates a method of the object-safe trait for an engine. The box around the engine's own
/// future is the only allocation.
fn erase(engine_trait: &Ident, method: &Method) -> TokenStream {
    let attributes = &method.attributes;
    let signature = dyn_signature(method);
    let name = &method.name;
    let arguments = method.arguments.iter().map(|argument| &argument.name);
    let call = quote! { #engine_trait::#name(self #(, #arguments)*) };
    let body = match method.returns {
        Returns::Future(_) => quote! { Box::pin(#call) },
        Returns::Value(_) => call,
    };
    let downcasts = method.arguments.iter().filter_map(downcast);
    quote! { #(#attributes)* #signature { #(#downcasts)* #body } }
}

/// Generates the downcast of an argument to the engine's connection, if the argument is a `Scope`.
fn downcast(argument: &Argument) -> Option<TokenStream> {
    let Argument { name, scope, .. } = argument;
    let scope = scope.as_ref()?;
    Some(quote! {
        let #name = match #name {
            #scope::AutoCommit => #scope::AutoCommit,
            #scope::InTx(connection) => match <E as Backend>::downcast(connection) {
                Some(connection) => #scope::InTx(connection),
                None => {
                    return Box::pin(::std::future::ready(Err(
                        crate::boxed::foreign_connection(),
                    )));
                }
            },
        };
    })
}

/// Generates a method of the engine trait for `BoxedEngine`. It calls the object-safe trait by its
/// path: a method call would be ambiguous, because both traits have a method of this name.
fn forward(dyn_trait: &Ident, method: &Method) -> TokenStream {
    let attributes = &method.attributes;
    let name = &method.name;
    let names = method.arguments.iter().map(|argument| &argument.name);
    let types = method.arguments.iter().map(|argument| &argument.ty);
    let arguments = quote! { &self #(, #names: #types)* };
    let names = method.arguments.iter().map(|argument| &argument.name);
    let call = quote! { #dyn_trait::#name(&*self.0 #(, #names)*) };
    let method = match &method.returns {
        Returns::Future(output) => {
            quote! { async fn #name(#arguments) -> #output { #call.await } }
        }
        Returns::Value(returns) => quote! { fn #name(#arguments) #returns { #call } },
    };
    quote! { #(#attributes)* #method }
}

/// Generates the signature of a method in the object-safe trait.
fn dyn_signature(method: &Method) -> TokenStream {
    let name = &method.name;
    let names = method.arguments.iter().map(|argument| &argument.name);
    match &method.returns {
        Returns::Future(output) => {
            let types = method.arguments.iter().map(dyn_type);
            quote! {
                fn #name<'s>(&'s self #(, #names: #types)*)
                    -> ::futures::future::BoxFuture<'s, #output>
            }
        }
        Returns::Value(returns) => {
            let types = method.arguments.iter().map(|argument| &argument.ty);
            quote! { fn #name(&self #(, #names: #types)*) #returns }
        }
    }
}

/// Returns the type of an argument in the object-safe trait, where the future borrows it.
fn dyn_type(argument: &Argument) -> Type {
    let mut ty = match &argument.scope {
        Some(scope) => parse_quote! { #scope<'s, dyn ::std::any::Any + ::std::marker::Send> },
        None => argument.ty.clone(),
    };
    NameLifetimes.visit_type_mut(&mut ty);
    ty
}

/// Replaces elided lifetimes with `'s`.
struct NameLifetimes;

impl VisitMut for NameLifetimes {
    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident == "_" {
            *lifetime = Lifetime::new("'s", lifetime.span());
        }
    }

    fn visit_type_reference_mut(&mut self, reference: &mut TypeReference) {
        let span = reference.and_token.span;
        reference
            .lifetime
            .get_or_insert_with(|| Lifetime::new("'s", span));
        visit_mut::visit_type_reference_mut(self, reference);
    }

    // Elided lifetimes in `fn(..)` and `Fn(..)` types are higher-ranked, so leave them alone.
    fn visit_type_bare_fn_mut(&mut self, _: &mut TypeBareFn) {}
    fn visit_parenthesized_generic_arguments_mut(&mut self, _: &mut ParenthesizedGenericArguments) {
    }
}
