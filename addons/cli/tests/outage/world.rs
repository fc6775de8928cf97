//! Everything outside the database: providers, customers, the deployed release and the books.
//!
//! An effect is a path such as `/ship/order-1`, whose first part names the provider.

#![allow(clippy::print_stdout, reason = "a single seed prints its history")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use alkstore::JobError;
use alkstore::QueueOpts;
use alkstore::testing::Clock;
use alkstore::worker::Failure;

use crate::Result;

pub(crate) const PROVIDERS: [&str; 9] = [
    "reserve", "invoice", "pack", "label", "ship", "refund", "hooks", "reports", "prices",
];
const BROKEN_ADDRESS: &str = "no such host";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    Down,
    /// Requests take effect, but time out.
    LostResponses,
    Throttling(Duration),
}

/// A version of the orders' handler.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Release {
    #[default]
    Stable,
    NewCompensation,
    /// Renames the calls of its children, which the worker refuses.
    Renamed,
    /// Fails before its first step.
    Broken,
    FailsAfterPayment,
    /// Ships in a plain step, as the code did before it became a saga.
    NoPivot,
}

#[derive(Default)]
pub(crate) struct Order {
    pub(crate) payments: BTreeSet<String>,
    /// Whether the customer was told that the cancellation was in time.
    pub(crate) is_cancelled: bool,
    /// Whether the order was paid in time, and no fault has since given it a reason to fail.
    pub(crate) must_ship: bool,
}

#[derive(Default)]
pub(crate) struct World {
    pub(crate) clock: Clock,
    /// The options of the jobs that handlers send.
    pub(crate) opts: QueueOpts,
    pub(crate) release: Release,
    pub(crate) faults: BTreeMap<&'static str, Fault>,
    pub(crate) orders: BTreeMap<String, Order>,
    pub(crate) price: u32,
    /// Effects other than those of orders and prices that must happen in the end.
    pub(crate) expected: Vec<String>,
    pub(crate) violations: Vec<String>,
    /// Each effect's idempotency key.
    effects: BTreeMap<String, String>,
    undone: BTreeSet<String>,
    reported: BTreeSet<String>,
    is_verbose: bool,
}

/// The service's HTTP client.
#[derive(Clone)]
pub(crate) struct Api(Arc<Mutex<World>>);

impl Api {
    pub(crate) fn new(is_verbose: bool) -> Self {
        Self(Arc::new(Mutex::new(World {
            clock: Clock::stopped(),
            is_verbose,
            ..World::default()
        })))
    }

    pub(crate) fn world(&self) -> MutexGuard<'_, World> {
        self.0.lock().expect("no panic")
    }

    pub(crate) async fn post(&self, path: &str, key: &str) -> Result {
        self.world().request(path, |world| world.apply(path, key))
    }

    /// Goes through the provider of refunds, so that it can succeed while the effect itself keeps failing.
    pub(crate) fn undo(&self, path: &str) -> Result {
        self.world().request(&format!("/refund{path}"), |world| {
            world.undone.insert(path.to_owned());
        })
    }
}

/// Returns the part of an error that names a provider's outage.
pub(crate) fn outage_in(error: &str) -> Option<String> {
    PROVIDERS
        .into_iter()
        .map(host)
        .find(|host| error.contains(host))
}

fn host(provider: &str) -> String {
    format!("{provider}.example")
}

impl World {
    fn timed(&self, text: &str) -> String {
        let minutes = self.clock.offset_seconds() / 60;
        format!("{}h{:02} {text}", minutes / 60, minutes % 60)
    }

    pub(crate) fn log(&self, text: &str) {
        if self.is_verbose {
            println!("{}", self.timed(text));
        }
    }

    /// Records a subject's first violation of each kind.
    pub(crate) fn violation(&mut self, kind: &str, subject: &str, detail: &str) {
        let title = format!("[{kind}] {subject}");
        let text = format!("{title}: {detail}");
        if self.reported.insert(title) {
            self.log(&text);
            self.violations.push(self.timed(&text));
        }
    }

    pub(crate) fn has_happened(&self, path: &str) -> bool {
        self.effects.contains_key(path)
    }

    pub(crate) fn has_bad_release(&self) -> bool {
        matches!(self.release, Release::Broken | Release::NoPivot)
    }

    /// Returns whether the cause of an error is over, which an operator learns from status pages.
    pub(crate) fn is_fixed(&self, queue: &str, error: &str) -> bool {
        let is_down = self
            .faults
            .keys()
            .any(|provider| error.contains(&host(provider)));
        let is_refused =
            error.contains(JobError::REFUSED_CHANGE) && self.release != Release::Stable;
        !(is_down
            || is_refused
            || error.contains(BROKEN_ADDRESS)
            || queue == "orders" && self.has_bad_release())
    }

    fn request(&mut self, path: &str, effect: impl FnOnce(&mut Self)) -> Result {
        let (provider, name) = path[1..].split_once('/').expect("a provider and a name");
        if name.starts_with("broken") {
            return Err(BROKEN_ADDRESS.into());
        }
        let fault = self.faults.get(provider).copied();
        self.log(&format!("request for {path}, fault: {fault:?}"));
        let Some(fault) = fault else {
            effect(self);
            return Ok(());
        };
        if let Some(order) = self.orders.get_mut(name) {
            order.must_ship = false;
        }
        let host = host(provider);
        // Without a pivot, nothing could tell the library that a failed shipment may have happened.
        let is_unprotected = provider == "ship" && self.release == Release::NoPivot;
        Err(match fault {
            Fault::Throttling(delay) => Failure::retry_after(delay, format!("{host}: 429")),
            Fault::LostResponses if !is_unprotected => {
                effect(self);
                format!("{host}: timed out").into()
            }
            _ => format!("{host}: 503").into(),
        })
    }

    fn apply(&mut self, path: &str, key: &str) {
        match self.effects.insert(path.to_owned(), key.to_owned()) {
            Some(first) if first != key => {
                self.violation("repeated effect", path, &format!("keys {first} and {key}"));
            }
            None if self.undone.contains(path) => {
                self.violation(
                    "effect after its compensation",
                    path,
                    "nothing will undo it",
                );
            }
            _ => {}
        }
    }

    /// Checks the books once all work should have finished.
    pub(crate) fn audit(&mut self) {
        for (name, order) in std::mem::take(&mut self.orders) {
            let has_shipped = self.has_happened(&format!("/ship/{name}"));
            let mut kept = order.payments;
            kept.retain(|payment| !self.has_happened(&format!("/refund/{payment}")));
            let mut in_force =
                Vec::from(["reserve", "invoice", "label"].map(|step| format!("/{step}/{name}")));
            in_force.retain(|path| self.has_happened(path) && !self.undone.contains(path));

            let detail = format!(
                "shipped: {has_shipped}, payments kept: {kept:?}, not undone: {in_force:?}"
            );
            if (kept.len(), in_force.len()) != if has_shipped { (1, 3) } else { (0, 0) } {
                self.violation("unbalanced books", &name, &detail);
            }
            if has_shipped && order.is_cancelled {
                self.violation("shipped despite a confirmed cancellation", &name, &detail);
            }
            if !has_shipped && order.must_ship && !order.is_cancelled {
                self.violation("lost work", &name, &detail);
            }
        }
        self.expected.push(format!("/prices/{}", self.price));
        for path in std::mem::take(&mut self.expected) {
            if !self.has_happened(&path) {
                self.violation("lost work", &path, "it never happened");
            }
        }
    }
}
