//! The [setup warnings](super::setup) that a worker has already logged.

use std::collections::BTreeSet;
use std::sync::Mutex;

/// A warning that is logged once for each queue, or for each stream and consumer.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Warning {
    LongHandler { consumer: Option<String> },
    ShortLease,
}

/// The warnings that have been logged, with their queue or stream.
#[derive(Default)]
pub(crate) struct Warned(pub(super) Mutex<BTreeSet<(Warning, String)>>);
