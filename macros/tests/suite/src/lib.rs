//! A mock of the contract suite. Its cases are empty; its runner checks the path of each generated
//! test.
#![allow(missing_docs, reason = "the real suite documents these items")]

use futures::future::BoxFuture;

#[doc(hidden)]
pub use alkstore_macros::__contract_tests;
pub use alkstore_macros::contract;

/// A harness that knows the module of its tests.
pub trait Harness: Send + Sync {
    const VARIANT: &'static str = "static_dispatch";
}

pub struct Erased;

impl Erased {
    pub fn run<H: Harness>(
        name: &'static str,
        case: impl for<'h> FnOnce(&'h Self) -> BoxFuture<'h, ()> + Send + 'static,
    ) {
        run(name, case);
    }
}

impl Harness for Erased {
    const VARIANT: &'static str = "boxed";
}

pub type CaseFn<H> = for<'h> fn(&'h H) -> BoxFuture<'h, ()>;

/// Checks the path of a test, and runs nothing.
///
/// # Panics
///
/// Panics if the path does not contain the variant and the name of the case.
pub fn run<H: Harness>(
    name: &'static str,
    case: impl for<'h> FnOnce(&'h H) -> BoxFuture<'h, ()> + Send + 'static,
) {
    // The type name of a closure contains the path of the enclosing function.
    let test = std::any::type_name_of_val(&case);
    assert!(
        test.contains(&format!("::{}::{name}::", H::VARIANT)),
        "{test}"
    );
}

pub mod queue {
    use crate::Harness;

    alkstore_macros::cases! { queue: a_claim_goes_to_one_worker, a_job_is_done_once }

    /// A claimed job is not claimed by another worker.
    async fn a_claim_goes_to_one_worker<H: Harness>(_: &H) {}

    /// An acked job is not claimed again.
    async fn a_job_is_done_once<H: Harness>(_: &H) {}
}

pub mod lock {
    use crate::Harness;

    alkstore_macros::cases! {
        lock:
        a_lock_has_one_owner,
    }

    /// A held lock is not acquired by another owner.
    async fn a_lock_has_one_owner<H: Harness>(_: &H) {}
}

macro_rules! mechanisms_without_cases {
    ($($mechanism:ident)*) => {$(
        pub mod $mechanism {
            alkstore_macros::cases! { $mechanism: }
        }
    )*};
}
mechanisms_without_cases! { name payload store tx notify stream batch outbox scheduler worker operate
transfer policy fan_in steps }
