//! Deciding which source gets a free shared slot, without I/O or clocks.
//!
//! A semaphore isn't enough. A source doesn't wait on one while its claim is in flight or its own
//! slots are full, so it would lose each of its slots to a less urgent source. Instead, a source
//! *wants* slots from a wake until a claim finds too few jobs or fails. During that time, free
//! slots are *set aside* for it, and it takes them for its next claim.
//!
//! A job that took a slot and then queued for a transaction would start in order of arrival,
//! whatever its priority. So a store's `handle_tx` sources have a common [`Cap`].
//!
//! # Invariants
//!
//! - Each slot is free, set aside or taken.
//! - Once [`Ledger::grant`] returns `None`, no slot is free while a source could use it.
//! - A source that wants a slot and holds none gets one before any source of the same priority gets two.

#[cfg(test)]
mod search;

use std::cmp::Reverse;

use crate::store::StoreId;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct AccountId(u64);

/// The most slots that one store's `handle_tx` sources may hold together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Cap {
    pub(crate) store: StoreId,
    pub(crate) slots: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Ledger {
    free: usize,
    last_id: u64,
    /// One for each source, beginning with the one that was served longest ago.
    accounts: Vec<Account>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Account {
    id: AccountId,
    priority: i64,
    max: usize,
    cap: Option<Cap>,
    /// Whether its claim is waiting for the database. So that it can't stop the other sources, it then
    /// gets no more slots, and those that it has taken don't count towards the cap.
    is_stalled: bool,
    wants: bool,
    set_aside: usize,
    taken: usize,
}

impl Account {
    fn held(&self) -> usize {
        self.set_aside + self.taken
    }
}

impl Ledger {
    pub(super) fn new(slots: usize) -> Self {
        Self {
            free: slots,
            last_id: 0,
            accounts: Vec::new(),
        }
    }

    /// Adds a source. It wants slots, because its queue may have a backlog.
    pub(super) fn open(&mut self, priority: i64, max: usize, cap: Option<Cap>) -> AccountId {
        self.last_id += 1;
        let id = AccountId(self.last_id);
        self.accounts.push(Account {
            id,
            priority,
            max,
            cap,
            is_stalled: false,
            wants: true,
            set_aside: 0,
            taken: 0,
        });
        id
    }

    /// Removes a source. Its handlers may still be running, and give their slots back later.
    pub(super) fn close(&mut self, id: AccountId) {
        self.set_wants(id, false);
        self.accounts.retain(|account| account.id != id);
    }

    pub(super) fn set_wants(&mut self, id: AccountId, wants: bool) {
        let Some(account) = self.account(id) else {
            return;
        };
        account.wants = wants;
        if !wants {
            let unused = std::mem::take(&mut account.set_aside);
            self.free += unused;
        }
    }

    pub(super) fn set_stalled(&mut self, id: AccountId, is_stalled: bool) {
        let Some(account) = self.account(id) else {
            return;
        };
        account.is_stalled = is_stalled;
        if is_stalled {
            let unused = std::mem::take(&mut account.set_aside);
            self.free += unused;
        }
    }

    /// Takes the slots that are set aside for a source, and returns their number.
    pub(super) fn take(&mut self, id: AccountId) -> usize {
        self.account(id).map_or(0, |account| {
            account.taken += account.set_aside;
            std::mem::take(&mut account.set_aside)
        })
    }

    /// Frees one slot that was taken.
    pub(super) fn give_back(&mut self, id: AccountId) {
        self.free += 1;
        if let Some(account) = self.account(id) {
            account.taken -= 1;
        }
    }

    /// Sets one free slot aside, and returns for whom.
    pub(super) fn grant(&mut self) -> Option<AccountId> {
        let remaining = self.free.checked_sub(1)?;
        let (index, _) = (self.accounts.iter().enumerate())
            .filter(|(_, account)| account.wants && !account.is_stalled)
            .filter(|(_, account)| account.held() < account.max)
            .filter(|(_, account)| account.cap.is_none_or(|cap| self.has_room_in(cap)))
            .min_by_key(|(index, account)| (Reverse(account.priority), account.held(), *index))?;
        let account = &mut self.accounts[index];
        account.set_aside += 1;
        let id = account.id;
        self.free = remaining;
        self.accounts[index..].rotate_left(1);
        Some(id)
    }

    fn has_room_in(&self, cap: Cap) -> bool {
        let capped = (self.accounts.iter())
            .filter(|account| account.cap == Some(cap) && !account.is_stalled);
        capped.map(Account::held).sum::<usize>() < cap.slots
    }

    fn account(&mut self, id: AccountId) -> Option<&mut Account> {
        self.accounts.iter_mut().find(|account| account.id == id)
    }
}
