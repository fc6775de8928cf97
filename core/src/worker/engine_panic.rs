//! Surviving a panic in an engine.

use std::panic::AssertUnwindSafe;

use futures::FutureExt as _;

use crate::error::{Error, Result};
use crate::outlined::outlined;
use crate::user_code;

/// Converts an engine panic into a transient error, so that the worker keeps running.
pub(crate) fn catch_engine_panic<'a, T>(
    call: impl Future<Output = Result<T>> + Send + 'a,
) -> impl Future<Output = Result<T>> {
    let call = AssertUnwindSafe(outlined(call));
    async move {
        call.catch_unwind().await.unwrap_or_else(|panic| {
            let text = user_code::panic_text(panic);
            Err(Error::transient("the engine panicked", text))
        })
    }
}
