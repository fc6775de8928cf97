//! The outside world of an exploration.

use std::sync::{Arc, Mutex};

use crate::engine::locked;
use crate::error::Result;
use crate::seam::{Seam, Write};

/// The effects that mocks have had on other systems. Each is a point for the [`Explorer`](super::Explorer) that has made this
/// record; the default has none. Its clones share the record.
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
    pub(super) seam: Arc<Seam>,
    calls: Arc<Mutex<Vec<Call>>>,
}

#[derive(Debug)]
struct Call {
    name: String,
    key: Option<String>,
    has_effect: bool,
}

impl Effects {
    /// Records a call of a system that ignores a key which it has seen with this name. Returns `false` in that case.
    ///
    /// # Errors
    ///
    /// A transient [`Error::Database`](crate::Error::Database) if the explorer drops the answer. The effect has happened then.
    ///
    /// # Cancel safety
    ///
    /// A dropped call is recorded or is not.
    pub async fn record(&self, name: &str, key: &str) -> Result<bool> {
        self.call(name, Some(key)).await
    }

    /// Records a call that has its effect each time.
    ///
    /// # Errors
    ///
    /// As for [`Effects::record`].
    ///
    /// # Cancel safety
    ///
    /// A dropped call is recorded or is not.
    pub async fn record_without_key(&self, name: &str) -> Result<()> {
        self.call(name, None).await.map(drop)
    }

    /// Returns the number of times that an effect has happened.
    #[must_use]
    pub fn count(&self, name: &str) -> usize {
        let has_happened = |call: &&Call| call.name == name && call.has_effect;
        locked(&self.calls).iter().filter(has_happened).count()
    }

    /// Returns the number of its calls, also of those that were ignored.
    #[must_use]
    pub fn calls(&self, name: &str) -> usize {
        let calls = locked(&self.calls);
        calls.iter().filter(|call| call.name == name).count()
    }

    /// Describes the calls, in their order.
    pub(super) fn notes(&self) -> Vec<String> {
        let describe = |Call {
                            name,
                            key,
                            has_effect,
                        }: &Call| match (key, has_effect) {
            (None, _) => format!("the effect {name:?} happened without a key"),
            (Some(key), true) => format!("the effect {name:?} happened with the key {key:?}"),
            (Some(key), false) => format!("the effect {name:?} was ignored for its key {key:?}"),
        };
        locked(&self.calls).iter().map(describe).collect()
    }

    async fn call(&self, name: &str, key: Option<&str>) -> Result<bool> {
        let crash = self.seam.enter(Write::Effect(name)).await;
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
        self.seam.leave(crash).await.map(|()| has_effect)
    }
}
