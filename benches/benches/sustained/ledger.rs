//! Keeping the sender ahead of the worker, and checking that each item is handled once.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::Semaphore;

use crate::Result;

/// Tracks jobs or events, which are numbered from 0 in the order in which they are sent.
pub(crate) struct Ledger {
    /// Sending an item takes a permit, and handling it returns the permit.
    room: Semaphore,
    lead: u32,
    counts: Mutex<Counts>,
}

#[derive(Default)]
struct Counts {
    /// Whether each sent item has been handled.
    is_handled: Vec<bool>,
    handled: u32,
    /// Items that were handled again, or never sent.
    unexpected: u32,
}

impl Ledger {
    /// Creates a ledger that lets the sender get `lead` items ahead.
    pub(crate) fn new(lead: u32) -> Self {
        Self {
            room: Semaphore::new(lead as usize),
            lead,
            counts: Mutex::default(),
        }
    }

    /// Waits until `count` more items may be sent, and returns their numbers.
    pub(crate) async fn reserve(&self, count: u32) -> Result<std::ops::Range<usize>> {
        self.room.acquire_many(count).await?.forget();
        let is_handled = &mut self.counts().is_handled;
        let first = is_handled.len();
        is_handled.resize(first + count as usize, false);
        Ok(first..is_handled.len())
    }

    pub(crate) fn record(&self, number: usize) {
        let mut counts = self.counts();
        if let Some(is_handled @ false) = counts.is_handled.get_mut(number) {
            *is_handled = true;
            counts.handled += 1;
            self.room.add_permits(1);
        } else {
            counts.unexpected += 1;
        }
    }

    pub(crate) fn handled(&self) -> u32 {
        self.counts().handled
    }

    /// Waits until all items have been handled. The sender must have stopped.
    pub(crate) async fn drained(&self) -> Result {
        drop(self.room.acquire_many(self.lead).await?);
        Ok(())
    }

    /// Fails unless each item was handled exactly once.
    pub(crate) fn verify(&self) -> Result {
        let counts = self.counts();
        let (sent, handled, repeats) = (counts.is_handled.len(), counts.handled, counts.unexpected);
        if sent == 0 || sent != handled as usize || repeats > 0 {
            return Err(format!("sent {sent} items, handled {handled}, repeated {repeats}").into());
        }
        Ok(())
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
