//! The stores of a round, and their workers.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use alkstore::engine::locked;
use alkstore::{BoxedStore, Result, StopToken};
use futures::future::join_all;
use tokio::task::JoinHandle;

use super::round::Round;
use super::{pace, work};
use crate::stress::LIMIT;

pub(super) struct Processes {
    pub(super) stores: [BoxedStore; Self::COUNT],
    /// The token of the latest worker of each store.
    stops: Mutex<[StopToken; Self::COUNT]>,
    workers: Mutex<Vec<JoinHandle<()>>>,
}

impl Processes {
    pub(super) const COUNT: usize = 2;

    pub(super) fn new(stores: [BoxedStore; Self::COUNT]) -> Self {
        Self {
            stores,
            stops: Mutex::new(std::array::from_fn(|_| StopToken::new())),
            workers: Mutex::default(),
        }
    }

    pub(super) async fn close(&self) {
        locked(&self.stops).iter().for_each(StopToken::cancel);
        let closed = join_all(self.stores.iter().map(BoxedStore::close));
        tokio::time::timeout(LIMIT, closed).await.ok();
    }
}

impl Round {
    /// Starts a worker in a process, and stops the one that it had without waiting for it.
    pub(super) fn restart_worker(self: &Arc<Self>, process: usize) -> Result<()> {
        let (processes, stop) = (&self.processes, StopToken::new());
        let worker = self.start_worker(&processes.stores[process], stop.clone())?;
        std::mem::replace(&mut locked(&processes.stops)[process], stop).cancel();
        locked(&processes.workers).push(worker);
        Ok(())
    }

    /// Starts a worker with the handlers of all features.
    pub(super) fn start_worker(
        self: &Arc<Self>,
        store: &BoxedStore,
        stop: StopToken,
    ) -> Result<JoinHandle<()>> {
        let worker = store.worker("crossings", Arc::clone(self));
        let worker = pace::register(store, worker.grace(Duration::from_secs(120)))?;
        let mut worker = work::register(self, store, worker)?;
        for feature in &self.features {
            worker = feature.worker(store, worker)?;
        }
        let round = Arc::clone(self);
        Ok(tokio::spawn(async move {
            match worker.run(stop).await {
                Ok(summary) if summary.stopped > 0 => round.report("a consumer stops", summary),
                result => round.check(result),
            }
        }))
    }

    pub(super) async fn stop_workers(&self) {
        (locked(&self.processes.stops).iter()).for_each(StopToken::cancel);
        let workers = std::mem::take(&mut *locked(&self.processes.workers));
        for error in join_all(workers).await.into_iter().filter_map(Result::err) {
            self.report("a worker panics", error);
        }
    }
}
