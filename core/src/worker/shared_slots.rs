//! Slots that several sources share.
//!
//! A source takes slots first, and then claims one job or batch for each, so a waiting job stays
//! unclaimed. The [`ledger`] decides who gets a free slot. This module wakes that source, and
//! returns slots when their guards are dropped.

mod ledger;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::timeout;

use crate::engine::locked;
pub(super) use ledger::Cap;
use ledger::{AccountId, Ledger};

/// Slots are handed out one by one, which is only cheap for a bounded number.
pub(super) const MAX_SIZE: usize = 10_000;

/// How long a source's wait for the database may hold up other sources. Such a call normally takes milliseconds.
const MAX_STALL: Duration = Duration::from_secs(1);

/// Limits how many handlers several sources run at once. Clones share the same slots.
///
/// Pass it to [`Slots::within`](super::Slots::within) or [`Batches::within`](super::Batches::within). The sources can
/// belong to any workers of this process. Other processes aren't limited; for that, use a [`Policy`](crate::Policy).
///
/// A free slot goes to the source with the highest [priority](Self::priority), then to the one that
/// holds the fewest slots, then to the one that was served longest ago. A store's `handle_tx` sources
/// share a cap, which is the number of handlers that can have a transaction open at once: one on SQLite,
/// and four fifths of the connection pool on Postgres. Other sources can use the rest.
///
/// Use a separate `SharedSlots` for each database. A source keeps its slots while its claim waits for the database,
/// so one locked or unreachable database would stop the other databases' jobs too.
///
/// Don't [`wait`](crate::Queue::wait) for a job that shares your slots, because the waiting handlers can fill them
/// all. Use [`call`](super::Attempt::call), which frees the slot. Likewise, don't give a workflow's source a higher
/// priority than those of its child jobs or compensations, or a backlog of workflows would starve them.
///
/// `SharedSlots::new(1)` is not a lock, because it only limits this process. Across processes, use
/// a concurrency limit or a distributed lock.
///
/// ```
/// # use alkstore::{Engine, Store, TypedQueue, worker::SharedSlots};
/// # fn example<E: Engine>(store: Store<E>, mail: TypedQueue<E, String>, reports: TypedQueue<E, u64>) {
/// let shared = SharedSlots::new(5);
/// let worker = store
///     .worker("app", ())
///     .handle(mail.slots(5).within(&shared.priority(1)), async |_, _to| Ok(()))
///     .handle(reports.slots(2).within(&shared), async |_, _month| Ok(()));
/// # }
/// ```
#[derive(Debug, Clone)]
#[doc(alias = "pool", alias = "semaphore")]
pub struct SharedSlots {
    pub(super) size: usize,
    priority: i64,
    pool: Arc<Mutex<Pool>>,
}

impl SharedSlots {
    /// Creates the shared slots. [`Worker::run`](super::Worker::run) fails unless `slots` is between 1 and 10,000.
    #[must_use]
    pub fn new(slots: usize) -> Self {
        let pool = Pool {
            ledger: Ledger::new(slots),
            members: BTreeMap::new(),
        };
        Self {
            size: slots,
            priority: 0,
            pool: Arc::new(Mutex::new(pool)),
        }
    }

    /// Returns a handle to the same slots. Its sources are served before those with a lower
    /// priority. The default is 0.
    ///
    /// Running handlers aren't interrupted. A source with a steady backlog keeps all lower ones
    /// waiting, unless it has fewer slots than the shared total. A busy `handle_tx` source also starves
    /// other `handle_tx` sources if it can fill their [cap](SharedSlots), which is 8 on Postgres by default.
    /// On SQLite the cap is 1, so give all `handle_tx` sources the same priority.
    ///
    /// No slot is kept free for a job that can't start yet, because of its queue's limit, its group
    /// or a recent crash. A job's own [priority](crate::JobBuilder::priority) only orders it within its queue.
    #[must_use]
    pub fn priority(&self, priority: i64) -> Self {
        Self {
            priority,
            ..self.clone()
        }
    }

    /// Adds a source that wants up to `max` slots.
    pub(super) fn join(&self, max: usize, cap: Option<Cap>) -> Member {
        let granted = Arc::new(Notify::new());
        let mut pool = locked(&self.pool);
        let id = pool.ledger.open(self.priority, max, cap);
        pool.members.insert(id, Arc::clone(&granted));
        let pool = Arc::clone(&self.pool);
        Member { pool, id, granted }
    }
}

#[derive(Debug)]
struct Pool {
    ledger: Ledger,
    members: BTreeMap<AccountId, Arc<Notify>>,
}

impl Pool {
    fn update(&mut self, event: impl FnOnce(&mut Ledger)) {
        event(&mut self.ledger);
        while let Some(id) = self.ledger.grant() {
            self.members[&id].notify_one();
        }
    }
}

/// One source's access to the pool.
pub(crate) struct Member {
    pool: Arc<Mutex<Pool>>,
    id: AccountId,
    granted: Arc<Notify>,
}

impl Member {
    /// Waits for at least one slot. If the future is dropped, the source still wants slots, and
    /// keeps any that are set aside.
    pub(super) async fn acquire(&self) -> Vec<Slot> {
        self.set_wants_slots(true);
        loop {
            let count = locked(&self.pool).ledger.take(self.id);
            if count > 0 {
                return Vec::from_iter((0..count).map(|_| Slot(Arc::clone(&self.pool), self.id)));
            }
            self.granted.notified().await;
        }
    }

    /// Awaits work that must precede the first claim. If that takes long, other sources get the slots meanwhile.
    pub(super) async fn prepare<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        if let Ok(output) = timeout(MAX_STALL, &mut work).await {
            return output;
        }
        self.set_wants_slots(false);
        work.await
    }

    /// Awaits a claim. If that takes long, the source gets no more slots meanwhile, and doesn't count towards the cap.
    pub(super) async fn await_claim<T>(&self, claim: impl Future<Output = T>) -> T {
        let mut claim = pin!(claim);
        if let Ok(output) = timeout(MAX_STALL, &mut claim).await {
            return output;
        }
        locked(&self.pool).update(|ledger| ledger.set_stalled(self.id, true));
        let output = claim.await;
        locked(&self.pool).update(|ledger| ledger.set_stalled(self.id, false));
        output
    }

    /// Slots that are set aside stay idle, so pass `false` before any pause in claiming.
    pub(super) fn set_wants_slots(&self, wants: bool) {
        locked(&self.pool).update(|ledger| ledger.set_wants(self.id, wants));
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let mut pool = locked(&self.pool);
        pool.members.remove(&self.id);
        pool.update(|ledger| ledger.close(self.id));
    }
}

/// One slot. Dropping it returns it to the pool.
pub(crate) struct Slot(Arc<Mutex<Pool>>, AccountId);

impl Drop for Slot {
    fn drop(&mut self) {
        locked(&self.0).update(|ledger| ledger.give_back(self.1));
    }
}
