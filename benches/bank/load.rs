//! The amount of business, and the brake that keeps it from outrunning the workers.

use std::sync::atomic::Ordering::Relaxed;

use crate::bank::Bank;
use crate::client::pause;
use crate::{Arguments, Result};

#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    /// Number of accounts. Each opens with a balance of zero.
    pub(crate) accounts: i64,
    /// Number of transfers that a client makes at the same time.
    pub(crate) tellers: usize,
    /// Mean pause of a teller.
    pub(crate) pause_ms: u64,
    /// Number of slots of each busy queue, in each client.
    pub(crate) slots: usize,
    /// Number of jobs in a queue, or of events behind a consumer, from which transfers wait.
    pub(crate) backlog: u64,
    /// Factor by which planned failures are rarer, and rates higher.
    pub(crate) scale: u32,
    /// Transactions pause, so that faults meet them although there are few.
    lingers: bool,
}

impl Load {
    pub(crate) fn of(arguments: &Arguments) -> Self {
        match arguments.loaded {
            false => Self {
                accounts: 8,
                tellers: 1,
                pause_ms: arguments.pause_ms.unwrap_or(700),
                slots: 2,
                backlog: 20,
                scale: 1,
                lingers: true,
            },
            true => Self {
                accounts: 100,
                tellers: 3,
                pause_ms: arguments.pause_ms.unwrap_or(10),
                slots: 4,
                backlog: 500,
                scale: 10,
                lingers: false,
            },
        }
    }

    /// Returns `true` once in this number of calls, or more rarely under load.
    pub(crate) fn once_in(self, calls: u32) -> bool {
        fastrand::u32(..calls * self.scale) == 0
    }

    pub(crate) async fn linger(self, ms: u64) {
        if self.lingers {
            pause(ms).await;
        }
    }
}

/// Notes whether the workers are behind.
pub(crate) async fn watch_backlog(bank: &Bank) -> Result {
    let stats = bank.store.stats().await?;
    let jobs = stats
        .queues
        .iter()
        .map(|queue| queue.ready.at_least + queue.waiting.at_least);
    let consumers = stats.streams.iter().flat_map(|stream| &stream.consumers);
    let mut backlogs = jobs.chain(consumers.map(|consumer| consumer.lag.unsigned_abs()));
    bank.is_behind.store(
        backlogs.any(|backlog| backlog >= bank.load.backlog),
        Relaxed,
    );
    Ok(())
}
