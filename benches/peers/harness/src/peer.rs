//! The traits that a peer implements.

use std::future::Future;

use crate::{Durability, Engine, Handler, Result, Unclaimable, WakeReporter, Workers, Workload};

/// A measured library with an open database.
pub trait Peer: Sized + Send + Sync + 'static {
    /// Name in results.
    const NAME: &'static str;
    /// Published version, or a description of the measured code.
    const VERSION: &'static str;
    /// Supported workloads. A workload for which the library has no call is left out, not emulated.
    const WORKLOADS: &'static [Workload];
    /// `true` if the library's calls block. Each task is then a thread of its own.
    const IS_BLOCKING: bool = false;
    /// `true` if the library has no call to claim a job. Its own workers then run the workloads
    /// that claim jobs. See [`Peer::work`].
    const CLAIMS_ONLY_IN_WORKERS: bool = false;
    /// `true` if a file can be opened with [`Durability::Full`]. See [`Peer::open_full`].
    const SUPPORTS_FULL_DURABILITY: bool = false;
    /// `true` if batches of jobs carry [`payloads`](crate::payloads), which claims and handlers decode.
    const SUPPORTS_OBJECTS: bool = false;

    /// The operations of one task.
    type Caller: Caller;

    /// Opens the database for a number of concurrent tasks, and creates the schema. A file gets
    /// [`Durability::Normal`].
    fn open(store: &str, tasks: usize) -> impl Future<Output = Result<Self>> + Send;

    /// Opens a file so that each commit waits for the disk.
    #[expect(clippy::must_use_candidate, reason = "a future is `must_use` itself")]
    fn open_full(_store: &str, _tasks: usize) -> impl Future<Output = Result<Self>> + Send {
        async { Err("the library only supports `--durability normal`".into()) }
    }

    /// Describes the durability settings, so that readers can judge whether results compare.
    #[must_use]
    fn settings(engine: Engine, durability: Durability) -> String {
        engine.durability(durability).to_owned()
    }

    /// Creates the operations of the task with this number.
    fn caller(&self, number: usize) -> impl Future<Output = Result<Self::Caller>> + Send;

    /// Runs the library's own worker until the process ends. Its handler calls [`Handler::run`].
    fn work(
        &self,
        _workers: Workers,
        _handler: Handler,
    ) -> impl Future<Output = Result<()>> + Send {
        async { Err("the library has no workers".into()) }
    }

    /// Counts the jobs that are not done in the database. Only differences matter.
    fn count_jobs(&self) -> impl Future<Output = Result<i64>> + Send {
        async { Err("the library has no workers".into()) }
    }

    /// Runs [`CREATE_ROWS`](crate::CREATE_ROWS).
    fn create_rows(&self) -> impl Future<Output = Result<()>> + Send {
        async { Err("the library has no transactions".into()) }
    }

    /// Runs [`COUNT_ROWS`](crate::COUNT_ROWS).
    fn count_rows(&self) -> impl Future<Output = Result<i64>> + Send {
        async { Err("the library has no transactions".into()) }
    }

    /// Listens for the wakes of [`Caller::wake`] until the process ends. Reports when the listener
    /// is ready, and then each wake.
    fn listen(&self, _reporter: WakeReporter) -> impl Future<Output = Result<()>> + Send {
        async { Err("the library has no listener".into()) }
    }
}

/// The operations of one task. The harness calls only those of [`Peer::WORKLOADS`].
pub trait Caller: Send + 'static {
    /// Enqueues one job and commits.
    fn enqueue(&mut self) -> impl Future<Output = Result<()>> + Send {
        async { Err("the library does not enqueue jobs".into()) }
    }

    /// Enqueues one job for an idle worker, whose handler must pass the payload to
    /// [`Handler::report_start`]. A library may have better settings for this case.
    fn enqueue_for_idle_worker(
        &mut self,
        _payload: String,
    ) -> impl Future<Output = Result<()>> + Send {
        async { Err("the library has no workers in other processes".into()) }
    }

    /// Runs [`INSERT_ROW`](crate::INSERT_ROW) and enqueues one job, in one transaction.
    fn enqueue_with_row(&mut self) -> impl Future<Output = Result<()>> + Send {
        async { Err("the library has no transactions".into()) }
    }

    /// Enqueues several jobs in one commit.
    fn enqueue_batch(&mut self, _jobs: usize) -> impl Future<Output = Result<()>> + Send {
        async { Err("the library does not enqueue batches".into()) }
    }

    /// Claims one job and acks it. Returns `false` if no job was ready.
    fn claim_ack(&mut self) -> impl Future<Output = Result<bool>> + Send {
        async { Err("the library does not claim jobs".into()) }
    }

    /// Claims up to `jobs` jobs, acks them in one call, and returns their number.
    fn claim_batch_ack(&mut self, _jobs: usize) -> impl Future<Output = Result<usize>> + Send {
        async { Err("the library does not claim batches".into()) }
    }

    /// Publishes one event and commits.
    fn publish(&mut self) -> impl Future<Output = Result<()>> + Send {
        async { Err("the library does not publish events".into()) }
    }

    /// Publishes several events in the fastest way. Not measured.
    fn publish_batch(&mut self, events: usize) -> impl Future<Output = Result<()>> + Send {
        async move {
            for _ in 0..events {
                self.publish().await?;
            }
            Ok(())
        }
    }

    /// Reads up to `limit` events after an offset, and returns their number. The first event of a
    /// stream has the offset 1.
    fn read_since(
        &mut self,
        _offset: usize,
        _limit: usize,
    ) -> impl Future<Output = Result<usize>> + Send {
        async { Err("the library does not read events by offset".into()) }
    }

    /// Enqueues jobs that come before all later ones but cannot be claimed once this call returns.
    fn enqueue_unclaimable(
        &mut self,
        _reason: Unclaimable,
        _jobs: usize,
    ) -> impl Future<Output = Result<()>> + Send {
        async { Err("the library does not enqueue unclaimable jobs".into()) }
    }

    /// Commits a change that wakes the listener of [`Peer::listen`]. By default, that is a new job.
    fn wake(&mut self) -> impl Future<Output = Result<()>> + Send {
        self.enqueue()
    }
}
