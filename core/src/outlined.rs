//! Futures whose machine code exists only once.
//!
//! An optimized build copies an async function and its destructor into every crate and codegen unit that awaits it, along with
//! everything that it awaits in turn. `Box::pin` doesn't prevent that. Functions marked `#[inline(never)]` aren't copied, and are
//! even reused from dependencies (see `precompile.rs`), so we poll and drop the future in two of those.

use std::mem::ManuallyDrop;
use std::pin::Pin;
use std::task::{Context, Poll};

/// Boxes a future, and keeps its code out of its caller.
///
/// Unlike a `BoxFuture`, this needs no `Send` bound, which can't be written for an async closure's future.
pub fn outlined<F: Future>(future: F) -> Outlined<F> {
    Outlined(ManuallyDrop::new(Some(Box::pin(future))))
}

/// The future of [`outlined`]. Without `ManuallyDrop`, callers would still get a copy of `F`'s destructor.
#[derive(Debug)]
#[must_use = "a future does nothing until it is awaited"]
pub struct Outlined<F>(ManuallyDrop<Option<Pin<Box<F>>>>);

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
        let future = outlined(async {
            let _held = Rc::clone(&resource);
            pending::<()>().await;
        });
        assert_eq!(future.now_or_never(), None);
        assert_eq!(Rc::strong_count(&resource), 1);
    }
}
