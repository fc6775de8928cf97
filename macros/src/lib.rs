//! The procedural macros of alkstore.
//!
//! [`macro@facade`] generates the object-safe variant of an engine trait. [`cases!`] and
//! [`contract!`] generate the contract matrix: each engine is tested with every case of the
//! contract, with static dispatch and boxed.
#![forbid(unsafe_code)]

mod contract;
mod errors;
mod facade;
#[cfg(test)]
mod snapshots;

use proc_macro::TokenStream;

/// Generates the object-safe variant of an engine trait.
///
/// The trait itself stays unchanged. For `trait Queues: Backend` the macro adds a module
/// `queues_dyn` with
///
/// - `DynQueues`, the object-safe variant, whose methods return boxed futures,
/// - an implementation of `DynQueues` for every engine, with one allocation for each call: the
///   box around the engine's own future,
/// - an implementation of `Queues` for `crate::boxed::BoxedEngine`, which holds an `Arc` of a
///   trait object that extends `DynQueues`.
///
/// `Scope<'_, Self::Conn>` becomes `Scope<'_, dyn Any + Send>` in `DynQueues`. The implementation
/// for engines recovers the connection with `Backend::downcast`. If the connection belongs to
/// another driver, the call returns the error `crate::boxed::foreign_connection()`.
///
/// A method may have a default body. `BoxedEngine` forwards it like any other, so the boxed store
/// runs the engine's own method if there is one, and the default otherwise.
///
/// # Errors
///
/// Whatever cannot be type-erased is a compile error that says why, and what to write instead:
/// generic methods, methods without `&self`, `async fn`, futures without `Send`,
/// associated items, `impl` arguments, engine types other than the connection of a `Scope`, and
/// returned borrows.
///
/// # Example
///
/// ```
/// use std::sync::Arc;
///
/// use alkstore_macros::facade;
///
/// pub trait Backend: Clone + Send + Sync + 'static {}
///
/// #[facade]
/// pub trait Locks: Backend {
///     fn release_lock(&self, name: &str, token: i64) -> impl Future<Output = bool> + Send;
/// }
///
/// mod boxed {
///     use super::*;
///
///     #[derive(Clone)]
///     pub struct BoxedEngine(pub(crate) Arc<dyn locks_dyn::DynLocks>);
///
///     impl Backend for BoxedEngine {}
/// }
///
/// fn boxed<E: Locks>(engine: E) -> boxed::BoxedEngine {
///     boxed::BoxedEngine(Arc::new(engine))
/// }
/// # fn main() {}
/// ```
#[proc_macro_attribute]
pub fn facade(arguments: TokenStream, item: TokenStream) -> TokenStream {
    facade::facade(&arguments.into(), &item.into()).into()
}

/// Lists the test cases of one mechanism, at the top of the file that holds them.
///
/// A case is a private `async fn a_case<H: Harness>(harness: &H)` beside the list. The compiler
/// reports a case that is not listed as unused, and a listed case that does not exist as an error
/// at its name. The macro generates the constant `CASES` with all names, the function `table()`
/// with each name and its case for one harness, and the macro through which [`contract!`] reads
/// the list.
///
/// # Example
///
/// The crate has a trait `Harness` and a type `CaseFn` at its root, and exports
/// `__contract_tests` there.
///
/// ```
/// # #![deny(dead_code)]
/// use std::pin::Pin;
///
/// #[doc(hidden)]
/// pub use alkstore_macros::__contract_tests;
///
/// pub trait Harness: Sync {}
///
/// pub type CaseFn<H> = for<'h> fn(&'h H) -> Pin<Box<dyn Future<Output = ()> + Send + 'h>>;
///
/// pub mod lock {
///     use crate::Harness;
///
///     alkstore_macros::cases! {
///         lock:
///         a_lock_has_one_owner,
///     }
///
///     /// A held lock is not acquired by another owner.
///     async fn a_lock_has_one_owner<H: Harness>(harness: &H) {
///         // …
///     }
/// }
///
/// fn main() {
///     assert_eq!(lock::CASES, ["lock::a_lock_has_one_owner"]);
/// #   struct Mock;
/// #   impl Harness for Mock {}
/// #   assert_eq!(lock::table::<Mock>().len(), 1);
/// }
/// ```
#[proc_macro]
pub fn cases(input: TokenStream) -> TokenStream {
    contract::cases(input.into()).into()
}

/// Tests an engine with every case of the contract, with static dispatch and boxed.
///
/// Each case is a test of its own, such as `sqlite::boxed::lock::a_lock_has_one_owner`. A case
/// that the engine cannot pass is skipped by its name, and every test run shows the reason.
///
/// The macro expects the cases in the crate `alkstore_contract_tests`. If a dependency on it is
/// renamed, name it before `skip`: `sqlite: SqliteHarness, crate: renamed`. That crate has a module
/// with [`cases!`] for every mechanism, the trait `Harness`, and the functions `run` and
/// `Erased::run`, which run one case on a fresh harness and on its boxed store.
///
/// `only: boxed`, after `crate` and before `skip`, leaves out the tests with static dispatch. They take
/// most of the build time, because they are compiled for each engine.
///
/// # Example
///
/// ```
/// use alkstore_contract_tests::{Harness, contract};
///
/// struct SqliteHarness;
///
/// impl Harness for SqliteHarness {
///     // …
/// }
///
/// contract! {
///     sqlite: SqliteHarness,
///     skip: {
///         lock::a_lock_has_one_owner = "why this engine cannot pass it",
///     },
/// }
/// # fn main() {}
/// ```
#[proc_macro]
pub fn contract(input: TokenStream) -> TokenStream {
    contract::contract(input.into()).into()
}

/// Generates the tests of one mechanism for one variant of an engine. Called by the macro that
/// [`cases!`] generates.
#[doc(hidden)]
#[proc_macro]
pub fn __contract_tests(input: TokenStream) -> TokenStream {
    contract::tests(input.into()).into()
}
