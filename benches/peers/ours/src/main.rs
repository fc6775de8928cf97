//! This repository's alkstore on SQLite and Postgres. The other libraries are compared with it.

#![forbid(unsafe_code)]

mod engine;
mod unclaimable;

use std::iter::repeat_n;

use alkstore::{QueueOpts, StopToken, Store, TypedQueue, TypedStream};
use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;
use peer_harness::{
    Arguments, COUNT_ROWS, CREATE_ROWS, Caller, Engine, Handler, INSERT_ROW, Json, PAYLOAD, Peer,
    Result, Unclaimable, WakeReporter, Workers, Workload, payload, payloads,
};

use engine::Measured;

/// Queue of the jobs.
const QUEUE: &str = "mail";

/// Channel of the wakes.
const CHANNEL: &str = "news";

struct Ours<E>(Store<E>);

struct Task<E> {
    worker: String,
    store: Store<E>,
    queue: TypedQueue<E, Json>,
    stream: TypedStream<E, String>,
    payload: String,
}

impl<E: Measured> Ours<E> {
    async fn count(&self, sql: &'static str) -> Result<i64> {
        let mut tx = self.0.begin_tx().await?;
        let count = E::count(&mut tx, sql).await?;
        tx.rollback().await?;
        Ok(count)
    }
}

impl<E: Measured> Peer for Ours<E> {
    const NAME: &'static str = "ours";
    const VERSION: &'static str = "this repository";
    const WORKLOADS: &'static [Workload] = Workload::ALL;
    const SUPPORTS_FULL_DURABILITY: bool = true;
    const SUPPORTS_OBJECTS: bool = true;

    type Caller = Task<E>;

    async fn open(store: &str, _tasks: usize) -> Result<Self> {
        Ok(Self(E::open_normal(store).await?))
    }

    /// Uses the defaults, so that the published figures describe them.
    async fn open_full(store: &str, _tasks: usize) -> Result<Self> {
        Ok(Self(Store::open(store).await?))
    }

    async fn caller(&self, number: usize) -> Result<Task<E>> {
        Ok(Task {
            worker: format!("worker-{number}"),
            queue: self.0.queue(QUEUE, QueueOpts::default())?.typed(),
            store: self.0.clone(),
            stream: self.0.stream("users")?.typed(),
            payload: PAYLOAD.to_owned(),
        })
    }

    async fn work(&self, workers: Workers, handler: Handler) -> Result<()> {
        let mut worker = self.0.worker("bench", handler);
        for name in workers.queue_names(QUEUE) {
            let queue = self.0.queue(&name, QueueOpts::default())?.typed::<Json>();
            worker = worker.handle(queue.slots(workers.slots), async |attempt, payload| {
                attempt
                    .state
                    .report_start(payload.as_str().unwrap_or_default());
                attempt.state.run().await;
                Ok(())
            });
        }
        worker.run(StopToken::new()).await?;
        Err("the worker stopped".into())
    }

    async fn count_jobs(&self) -> Result<i64> {
        self.count(E::COUNT_JOBS).await
    }

    async fn create_rows(&self) -> Result<()> {
        let mut tx = self.0.begin_tx().await?;
        E::execute(&mut tx, CREATE_ROWS).await?;
        Ok(tx.commit().await?)
    }

    async fn count_rows(&self) -> Result<i64> {
        self.count(COUNT_ROWS).await
    }

    async fn listen(&self, reporter: WakeReporter) -> Result<()> {
        let mut wakes = self.0.listen(CHANNEL).await?;
        reporter.ready();
        while wakes.recv().await.is_some() {
            reporter.wake();
        }
        Err("the store is closed".into())
    }
}

impl<E: Measured> Caller for Task<E> {
    async fn enqueue(&mut self) -> Result<()> {
        self.queue.job(payload()).send().await?;
        Ok(())
    }

    async fn enqueue_for_idle_worker(&mut self, payload: String) -> Result<()> {
        self.queue.job(&Json::String(payload)).send().await?;
        Ok(())
    }

    async fn enqueue_with_row(&mut self) -> Result<()> {
        let mut tx = self.store.begin_tx().await?;
        E::execute(&mut tx, INSERT_ROW).await?;
        self.queue.job(payload()).send_tx(&mut tx).await?;
        Ok(tx.commit().await?)
    }

    async fn enqueue_batch(&mut self, jobs: usize) -> Result<()> {
        let batch = self.queue.each(payloads(jobs));
        batch.send().await?;
        Ok(())
    }

    async fn claim_ack(&mut self) -> Result<bool> {
        let Some(job) = self.queue.claim_one(&self.worker).await? else {
            return Ok(false);
        };
        if job.ack().await? {
            Ok(true)
        } else {
            Err("the ack returned `false`".into())
        }
    }

    async fn claim_batch_ack(&mut self, jobs: usize) -> Result<usize> {
        let jobs = i64::try_from(jobs)?;
        let jobs = self.queue.claim_batch(&self.worker, jobs).await?;
        // pgmq's read decodes the payloads, so we do too.
        for job in &jobs {
            job.payload_as::<Json>()?;
        }
        Ok(self.queue.ack_batch(&jobs).await?)
    }

    async fn publish(&mut self) -> Result<()> {
        self.stream.event(&self.payload).send().await?;
        Ok(())
    }

    async fn publish_batch(&mut self, events: usize) -> Result<()> {
        let batch = self.stream.each(repeat_n(&self.payload, events));
        batch.send().await?;
        Ok(())
    }

    async fn read_since(&mut self, offset: usize, limit: usize) -> Result<usize> {
        let (offset, limit) = (i64::try_from(offset)?, i64::try_from(limit)?);
        Ok(self.stream.read_since(offset, limit).await?.len())
    }

    async fn enqueue_unclaimable(&mut self, reason: Unclaimable, jobs: usize) -> Result<()> {
        unclaimable::enqueue(&self.queue, reason, jobs).await
    }

    async fn wake(&mut self) -> Result<()> {
        self.store.notify(CHANNEL, PAYLOAD).await?;
        Ok(())
    }
}

fn main() {
    let arguments = Arguments::from_command_line();
    match arguments.engine() {
        Engine::Postgres => peer_harness::main::<Ours<Postgres>>(arguments),
        Engine::Sqlite => peer_harness::main::<Ours<Sqlite>>(arguments),
    }
}
