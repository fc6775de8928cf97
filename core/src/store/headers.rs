//! Adding headers to everything that a store sends.

use std::fmt;
use std::sync::Arc;

use super::Store;
use crate::engine::MaybeEngine;
use crate::error::Result;
use crate::headers::Headers;

/// The function given to [`Store::with_headers`].
#[derive(Clone)]
pub(crate) struct HeaderFn(Arc<dyn Fn(&mut Headers) + Send + Sync>);

impl HeaderFn {
    /// Adds the function's headers without changing any that exist.
    fn add_missing(&self, headers: &mut Headers) {
        let mut all = headers.clone();
        self.0(&mut all);
        for (name, value) in all.iter() {
            if headers.get(name).is_none() {
                headers.insert(name, value);
            }
        }
    }
}

impl fmt::Debug for HeaderFn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HeaderFn")
    }
}

/// # Headers
impl<E: MaybeEngine> Store<E> {
    /// Adds a function that sets headers, such as a tenant or the current trace context, to every job,
    /// outbox message and event sent through this store.
    ///
    /// The function receives the headers set by the sender and may change them. It runs after any earlier
    /// function. Existing clones of the store aren't affected, and schedules carry no headers.
    ///
    /// A queue or stream of one clone can send in another clone's transaction. The transaction's function then
    /// runs first, and the handle's only adds the headers that are still missing. If you send a fan-in without a
    /// transaction, the follow-up gets its headers from the members' store first, and then from its own.
    ///
    /// ```
    /// # use alkstore::{Engine, Store};
    /// # fn current_traceparent() -> String { String::new() }
    /// # fn example<E: Engine>(store: Store<E>) {
    /// let store = store.with_headers(|headers| {
    ///     headers.insert("traceparent", current_traceparent());
    /// });
    /// # }
    /// ```
    #[must_use]
    pub fn with_headers(mut self, add: impl Fn(&mut Headers) + Send + Sync + 'static) -> Self {
        let earlier = self.header_fn.take();
        self.header_fn = Some(HeaderFn(Arc::new(move |headers| {
            if let Some(earlier) = &earlier {
                earlier.0(headers);
            }
            add(headers);
        })));
        self
    }

    pub(crate) fn header_fn(&self) -> Option<&HeaderFn> {
        self.header_fn.as_ref()
    }

    /// Encodes `given` after applying this store's function. If `other` is a different function, it
    /// then adds the headers that are still missing.
    #[inline]
    pub(crate) fn headers(
        &self,
        given: &Headers,
        other: Option<&HeaderFn>,
    ) -> Result<Option<String>> {
        let own = self.header_fn();
        if own.is_none() && other.is_none() {
            return given.encode();
        }
        let mut headers = given.clone();
        if let Some(own) = own {
            own.0(&mut headers);
        }
        if let Some(other) = other
            && own.is_none_or(|own| !Arc::ptr_eq(&own.0, &other.0))
        {
            other.add_missing(&mut headers);
        }
        headers.encode()
    }

    /// Makes this store send `kept` in place of any other headers. Its former function only adds the missing ones.
    ///
    /// This never fails a send: if the headers are too large, it omits the function's, or else all of them.
    pub(crate) fn with_kept_headers(mut self, kept: &Headers) -> Self {
        let mut all = kept.clone();
        if let Some(own) = self.header_fn.take() {
            own.add_missing(&mut all);
        }
        let fitting = [&all, kept].into_iter().find(|one| one.encode().is_ok());
        let fitting = fitting.cloned().unwrap_or_default();
        self.with_headers(move |headers| headers.clone_from(&fitting))
    }
}
