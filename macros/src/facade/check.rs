//! Rejects traits and methods that cannot be type-erased. Each error points at its cause, and says
//! why and what to write instead.

use syn::{
    FnArg, GenericParam, ItemTrait, Receiver, Result, Signature, TraitItem, TraitItemFn,
    TypeParamBound,
};

use super::ast::ends_with;
use super::types::is_static;
use crate::errors::Errors;

/// Checks the whole trait and returns all errors as one.
pub(super) fn check(item: &ItemTrait) -> Result<()> {
    let mut errors = Errors::default();
    errors.check_trait(item);
    for item in &item.items {
        match item {
            TraitItem::Fn(method) => errors.check_method(method),
            TraitItem::Type(_) => errors.add(
                item,
                "an associated type cannot be type-erased: each engine has its own, but \
                 `BoxedEngine` is one type; move it to `Backend`, which is erased by hand",
            ),
            TraitItem::Const(_) => errors.add(
                item,
                "a trait object has no associated constants; make it a method with `&self`",
            ),
            _ => errors.add(
                item,
                "`#[facade]` cannot see methods that another macro generates; write them out",
            ),
        }
    }
    errors.into_result()
}

impl Errors {
    fn check_trait(&mut self, item: &ItemTrait) {
        let generics = &item.generics;
        if !generics.params.is_empty() {
            self.add(
                generics,
                "a generic trait cannot be type-erased: `BoxedEngine` implements it only once; \
                 pass what varies as an argument",
            );
        }
        if let Some(clause) = &generics.where_clause {
            self.add(
                clause,
                "a `where` clause cannot be type-erased: `BoxedEngine` might not satisfy it; put \
                 the bound on `Backend`",
            );
        }
        if let Some(token) = item.unsafety {
            self.add(
                token,
                "an unsafe trait cannot be type-erased: `#[facade]` generates safe \
                 implementations only; remove `unsafe`",
            );
        }
        let extends_backend = item.supertraits.iter().any(
            |bound| matches!(bound, TypeParamBound::Trait(bound) if ends_with(&bound.path, "Backend")),
        );
        if !extends_backend {
            self.add(
                &item.ident,
                "the generated code needs `Backend` to find the engine's connection; write \
                 `: Backend` after the trait's name",
            );
        }
    }

    fn check_method(&mut self, method: &TraitItemFn) {
        let signature = &method.sig;
        if let Some(token) = &signature.asyncness {
            self.add(
                token,
                "the future of an `async fn` might not be `Send`, but a boxed one must be; write \
                 `fn … -> impl Future<Output = …> + Send`",
            );
        }
        if let Some(token) = &signature.unsafety {
            self.add(
                token,
                "an unsafe method cannot be type-erased: `#[facade]` generates safe calls only; \
                 remove `unsafe`",
            );
        }
        self.check_generics(signature);
        self.check_receiver(signature);
        for input in &signature.inputs {
            if let FnArg::Typed(argument) = input {
                self.check_argument(argument);
            }
        }
        self.check_return(signature);
    }

    fn check_generics(&mut self, signature: &Signature) {
        for parameter in &signature.generics.params {
            let message = match parameter {
                GenericParam::Lifetime(_) => {
                    "a named lifetime cannot be type-erased: a boxed future borrows every \
                     argument for as long as it lives; omit the name, or write `'_`"
                }
                GenericParam::Type(_) | GenericParam::Const(_) => {
                    "a trait object has no generic methods; take a concrete type, such as a slice"
                }
            };
            self.add(parameter, message);
        }
        if let Some(clause) = &signature.generics.where_clause {
            self.add(
                clause,
                "a `where` clause cannot be type-erased: a trait object might not satisfy it; \
                 remove it",
            );
        }
    }

    fn check_receiver(&mut self, signature: &Signature) {
        match signature.receiver() {
            // A named lifetime is reported where it is declared.
            Some(Receiver {
                reference: Some((_, lifetime)),
                mutability: None,
                colon_token: None,
                ..
            }) if !is_static(lifetime.as_ref()) => {}
            Some(receiver) => self.add(
                receiver,
                "all callers share an engine, so its methods take it by reference; write `&self`",
            ),
            None => self.add(
                &signature.ident,
                "a trait object has no methods without `&self`; make `&self` the first argument",
            ),
        }
    }
}
