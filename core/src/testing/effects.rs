//! Simulated external side effects for the crash explorer.

use std::sync::{Arc, Mutex};

use crate::engine::locked;
use crate::error::{Error, Result};
use crate::faults::{FaultInjector, FaultKind, Write};

/// A log in which your mocks record calls to external systems. Clones share the same log.
///
/// If the log came from an [`Explorer`](super::Explorer), each call is also a point where it
/// injects faults. A log from `Effects::default()` only records.
///
/// ```
/// # futures::FutureExt::now_or_never(async {
/// let effects = alkstore::testing::Effects::default();
/// assert!(effects.record("charge", "order 7").await.unwrap());
/// assert!(!effects.record("charge", "order 7").await.unwrap());
/// assert_eq!((effects.count("charge"), effects.calls("charge")), (1, 2));
/// # }).unwrap();
/// ```
#[derive(Debug, Clone, Default)]
pub struct Effects {
    pub(super) injector: Arc<FaultInjector>,
    calls: Arc<Mutex<Vec<Call>>>,
}

#[derive(Debug)]
struct Call {
    name: String,
    key: Option<String>,
    has_effect: bool,
}

impl Effects {
    /// Records a call to a system that deduplicates by idempotency key. Returns `false` if the call
    /// was ignored because `key` had already been used with this `name`.
    ///
    /// Use a single name for all calls if your provider's keys are account-wide.
    ///
    /// # Errors
    ///
    /// Returns a transient [`Error::Database`] when the explorer simulates a lost response. The
    /// effect has still happened. With [unhappy paths](super::Explorer::with_unhappy_paths), it also
    /// returns one for a call that had no effect and isn't recorded.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the call may or may not have been recorded.
    pub async fn record(&self, name: &str, key: &str) -> Result<bool> {
        self.call(name, Some(key)).await
    }

    /// Records a call without an idempotency key. Every such call takes effect.
    ///
    /// # Errors
    ///
    /// As for [`Effects::record`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the call may or may not have been recorded.
    pub async fn record_without_key(&self, name: &str) -> Result<()> {
        self.call(name, None).await.map(drop)
    }

    /// Returns how many calls with this name took effect, excluding ignored duplicates.
    #[must_use]
    pub fn count(&self, name: &str) -> usize {
        let has_happened = |call: &&Call| call.name == name && call.has_effect;
        locked(&self.calls).iter().filter(has_happened).count()
    }

    /// Returns how many calls with this name were made, including ignored duplicates.
    #[must_use]
    pub fn calls(&self, name: &str) -> usize {
        let calls = locked(&self.calls);
        calls.iter().filter(|call| call.name == name).count()
    }

    /// Describes each call, oldest first, for a failure report.
    pub(super) fn notes(&self) -> Vec<String> {
        let describe = |Call {
                            name,
                            key,
                            has_effect,
                        }: &Call| match (key, has_effect) {
            (None, _) => format!("the effect {name:?} happened without a key"),
            (Some(key), true) => format!("the effect {name:?} happened with the key {key:?}"),
            (Some(key), false) => {
                format!("the effect {name:?} was ignored as a duplicate of the key {key:?}")
            }
        };
        locked(&self.calls).iter().map(describe).collect()
    }

    async fn call(&self, name: &str, key: Option<&str>) -> Result<bool> {
        let fault_kind = self.injector.before_write(Write::Effect(name)).await;
        if fault_kind == Some(FaultKind::Outage) {
            return Err(Error::transient(
                "the call failed",
                "the explorer is simulating an outage",
            ));
        }
        let has_effect = {
            let mut calls = locked(&self.calls);
            let is_same = |call: &Call| call.name == name && call.key.as_deref() == key;
            let has_effect = key.is_none() || !calls.iter().any(is_same);
            calls.push(Call {
                name: name.to_owned(),
                key: key.map(str::to_owned),
                has_effect,
            });
            has_effect
        };
        self.injector
            .after_write(fault_kind)
            .await
            .map(|()| has_effect)
    }
}
