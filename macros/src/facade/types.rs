//! Checks the types of a method's arguments and of its return value.

use quote::ToTokens;
use syn::visit::{self, Visit};
use syn::{
    FnArg, Lifetime, Pat, PatType, Path, ReturnType, Signature, Type, TypeImplTrait,
    TypeParamBound, TypeReference,
};

use super::ast::{ends_with, future_output, scope_path};
use crate::errors::Errors;

impl Errors {
    /// Checks one argument.
    pub(super) fn check_argument(&mut self, argument: &PatType) {
        let plain = matches!(&*argument.pat, Pat::Ident(name)
            if name.by_ref.is_none() && name.mutability.is_none() && name.subpat.is_none());
        if !plain {
            self.add(
                &argument.pat,
                "the generated code passes an argument on by its name; write a plain `name: Type`",
            );
        }
        if scope_path(&argument.ty).is_some() {
            return;
        }
        let mut parts = Parts::default();
        parts.visit_type(&argument.ty);
        for impl_trait in parts.impl_traits {
            self.add(
                impl_trait,
                "an `impl` argument makes a method generic, and a trait object has no generic \
                 methods; take a concrete type or `&dyn …`",
            );
        }
        for self_type in parts.self_types {
            self.add(
                self_type,
                "a trait object does not know the types of its engine; an argument may name them \
                 only as `Scope<'_, Self::Conn>`",
            );
        }
    }

    /// Checks the return type.
    pub(super) fn check_return(&mut self, signature: &Signature) {
        let ReturnType::Type(_, returned) = &signature.output else {
            self.check_scope(signature, None);
            return;
        };
        let output = future_output(&signature.output);
        self.check_scope(signature, output);
        if let (Some(_), Type::ImplTrait(future)) = (output, &**returned) {
            self.check_future(future);
        }
        let mut parts = Parts::default();
        parts.visit_type(output.unwrap_or(returned));
        for impl_trait in parts.impl_traits {
            self.add(
                impl_trait,
                "a method of a trait object returns the same type for all engines; return a \
                 concrete type, or `impl Future<Output = …> + Send`",
            );
        }
        for self_type in parts.self_types {
            self.add(
                self_type,
                "a trait object does not know the types of its engine; return a type that all \
                 engines share",
            );
        }
        for borrow in parts.borrows {
            self.add(
                borrow,
                "a type-erased method has one lifetime for all borrows, so the returned value \
                 would borrow from every argument; return an owned value",
            );
        }
    }

    /// Checks that a method taking a `Scope` returns a `Result`. It needs one because downcasting
    /// fails if the connection belongs to another driver.
    fn check_scope(&mut self, signature: &Signature, output: Option<&Type>) {
        let fails = matches!(output, Some(Type::Path(output)) if ends_with(&output.path, "Result"));
        for input in &signature.inputs {
            if let FnArg::Typed(argument) = input
                && scope_path(&argument.ty).is_some()
                && signature.asyncness.is_none()
                && !fails
            {
                self.add(
                    &argument.ty,
                    "a type-erased connection may belong to another driver, which is an error; \
                     return `impl Future<Output = Result<…>> + Send`",
                );
            }
        }
    }

    /// Checks that a returned future is `Send` and has no other bounds.
    fn check_future(&mut self, future: &TypeImplTrait) {
        let is = |bound: &TypeParamBound, name| matches!(bound, TypeParamBound::Trait(bound) if ends_with(&bound.path, name));
        if !future.bounds.iter().any(|bound| is(bound, "Send")) {
            self.add(
                future,
                "this future might not be `Send`, but a boxed one must be; add `+ Send`",
            );
        }
        for bound in &future.bounds {
            if !is(bound, "Send") && !is(bound, "Future") {
                self.add(
                    bound,
                    "a boxed future borrows from all arguments and has no bound but `Send`; write \
                     `impl Future<Output = …> + Send`",
                );
            }
        }
    }
}

/// Parts of a type that can prevent type erasure.
#[derive(Default)]
struct Parts<'a> {
    impl_traits: Vec<&'a TypeImplTrait>,
    self_types: Vec<&'a Path>,
    borrows: Vec<&'a dyn ToTokens>,
}

impl<'a> Visit<'a> for Parts<'a> {
    fn visit_type_impl_trait(&mut self, impl_trait: &'a TypeImplTrait) {
        self.impl_traits.push(impl_trait);
    }

    fn visit_path(&mut self, path: &'a Path) {
        if path
            .segments
            .first()
            .is_some_and(|first| first.ident == "Self")
        {
            self.self_types.push(path);
        }
        visit::visit_path(self, path);
    }

    fn visit_lifetime(&mut self, lifetime: &'a Lifetime) {
        if !is_static(Some(lifetime)) {
            self.borrows.push(lifetime);
        }
    }

    fn visit_type_reference(&mut self, reference: &'a TypeReference) {
        if !is_static(reference.lifetime.as_ref()) {
            self.borrows.push(reference);
        }
        self.visit_type(&reference.elem);
    }
}

/// Returns `true` for `'static`.
pub(super) fn is_static(lifetime: Option<&Lifetime>) -> bool {
    lifetime.is_some_and(|lifetime| lifetime.ident == "static")
}
