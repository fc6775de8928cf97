//! Futures whose machine code exists only once.
//!
//! An optimized build copies an async function and its destructor into every crate and codegen unit that awaits
//! it, along with everything that it awaits in turn. `Box::pin` doesn't prevent that, but a function marked
//! `#[inline(never)]` does. An application even reuses such a function from its dependencies; see `precompile.rs`.

use std::mem::ManuallyDrop;
use std::pin::Pin;
use std::task::{Context, Poll};

use pin_project::pin_project;
use sync_wrapper::SyncWrapper;

/// Boxes a future, and keeps its code out of its caller.
///
/// The trait object also shortens the proof that the caller is `Send`. Long proofs exceed
/// applications' `recursion_limit`.
#[inline(never)]
pub fn outlined<'a, F: Future + Send + 'a>(
    future: F,
) -> Pin<Box<dyn Future<Output = F::Output> + Send + Sync + 'a>> {
    Box::pin(SyncFuture(SyncWrapper::new(future)))
}

/// Makes a future `Sync`, because callers can rely on that for our public futures.
///
/// `sync_wrapper` has such a type, but its `poll` would get a codegen unit of its own, with a
/// second copy of all destructors.
#[pin_project]
struct SyncFuture<F>(#[pin] SyncWrapper<F>);

impl<F: Future> Future for SyncFuture<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        self.project().0.get_pin_mut().poll(cx)
    }
}

/// Like [`outlined`], but without the `Send` bound, which stable Rust can't express for an `AsyncFn`'s future.
///
/// Avoid it elsewhere, because it uses seven levels of the `recursion_limit`.
#[derive(Debug)]
#[must_use = "a future does nothing until it is awaited"]
pub struct Outlined<F>(ManuallyDrop<Option<Pin<Box<F>>>>);

impl<F> Outlined<F> {
    /// Boxes the future.
    pub fn new(future: F) -> Self {
        // Without `ManuallyDrop`, callers would still get a copy of its destructor.
        Self(ManuallyDrop::new(Some(Box::pin(future))))
    }
}

impl<F: Future> Future for Outlined<F> {
    type Output = F::Output;

    #[inline(never)]
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        match &mut *self.0 {
            Some(future) => future.as_mut().poll(cx),
            None => unreachable!("only `drop` takes the future"),
        }
    }
}

impl<F> Drop for Outlined<F> {
    #[inline(never)]
    fn drop(&mut self) {
        self.0.take();
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::rc::Rc;

    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn dropping_it_drops_the_future() {
        let resource = Rc::new(());
        let future = Outlined::new(async {
            let _held = Rc::clone(&resource);
            pending::<()>().await;
        });
        assert_eq!(future.now_or_never(), None);
        assert_eq!(Rc::strong_count(&resource), 1);
    }
}
