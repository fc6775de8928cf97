//! honker on SQLite. Its calls block.

#![forbid(unsafe_code)]

use honker::{Database, EnqueueOpts, Queue, QueueOpts, Stream};
use peer_harness::{
    Arguments, BATCH, COUNT_ROWS, CREATE_ROWS, Caller, Handler, INSERT_ROW, PAYLOAD, Peer, Result,
    Unclaimable, WakeReporter, Workers, Workload,
};

/// Channel of the wakes.
const CHANNEL: &str = "news";

const COUNT_JOBS: &str = "SELECT count(*) FROM _honker_live";

/// Delay in seconds, longer than any run.
const DELAY: i64 = 3600;

struct Honker(Database);

struct Task {
    worker: String,
    database: Database,
    queue: Queue,
    stream: Stream,
}

impl Honker {
    fn count(&self, sql: &str) -> Result<i64> {
        Ok(self
            .0
            .with_conn(|connection| connection.query_row(sql, [], |row| row.get(0)))?)
    }
}

impl Peer for Honker {
    const NAME: &'static str = "honker";
    const VERSION: &'static str = "0.5.0";
    const WORKLOADS: &'static [Workload] = &[
        Workload::Enqueue,
        Workload::EnqueueBatch,
        Workload::EnqueueWithRow,
        Workload::ClaimAck,
        Workload::ClaimBatchAck,
        Workload::Publish,
        Workload::ReadSince,
        Workload::ClaimWithReadyBehind,
        Workload::ClaimWithInFront(Unclaimable::Delayed),
        Workload::WakeOtherProcess,
        Workload::Idle,
        Workload::Worker,
        Workload::Trickle,
    ];
    const IS_BLOCKING: bool = true;
    const SUPPORTS_FULL_DURABILITY: bool = true;

    type Caller = Task;

    /// Opens the database with the defaults: write-ahead log and `synchronous=NORMAL`.
    async fn open(store: &str, _tasks: usize) -> Result<Self> {
        Ok(Self(Database::open(store)?))
    }

    /// Sets `synchronous=FULL` on the library's only connection. There is no option for it.
    async fn open_full(store: &str, _tasks: usize) -> Result<Self> {
        let database = Database::open(store)?;
        database.with_conn(|connection| connection.pragma_update(None, "synchronous", "FULL"))?;
        Ok(Self(database))
    }

    /// Shares one connection between all tasks, as a service would. With several connections the
    /// tasks would wait for SQLite's write lock, which is slower than the library's mutex.
    async fn caller(&self, number: usize) -> Result<Task> {
        Ok(Task {
            worker: format!("worker-{number}"),
            queue: self.0.queue("mail", QueueOpts::default()),
            stream: self.0.stream("users"),
            database: self.0.clone(),
        })
    }

    /// Runs a loop in a thread for each slot. The library has no worker, only a call that waits for
    /// the next job.
    async fn work(&self, workers: Workers, handler: Handler) -> Result<()> {
        let threads: Vec<_> = (0..workers.slots)
            .map(|number| {
                let queue = self.0.queue("mail", QueueOpts::default());
                let handler = handler.clone();
                let name = format!("worker-{}-{number}", std::process::id());
                std::thread::spawn(move || run_jobs(&queue, &name, &handler))
            })
            .collect();
        for thread in threads {
            thread.join().map_err(|_| "a worker panicked")??;
        }
        Err("the database is closed".into())
    }

    /// Counts all jobs. The library deletes those that are done.
    async fn count_jobs(&self) -> Result<i64> {
        self.count(COUNT_JOBS)
    }

    async fn create_rows(&self) -> Result<()> {
        Ok(self
            .0
            .with_conn(|connection| connection.execute_batch(CREATE_ROWS))?)
    }

    async fn count_rows(&self) -> Result<i64> {
        self.count(COUNT_ROWS)
    }

    async fn listen(&self, reporter: WakeReporter) -> Result<()> {
        let mut subscription = self.0.listen(CHANNEL)?;
        reporter.ready();
        while let Some(notification) = subscription.recv() {
            reporter.wake();
            notification?;
        }
        Err("the database is closed".into())
    }
}

/// Runs jobs until the database is closed.
fn run_jobs(queue: &Queue, worker: &str, handler: &Handler) -> Result<()> {
    let waker = queue.claim_waker();
    while let Some(job) = waker.next(worker)? {
        handler.report_start(&job.payload);
        handler.run_blocking();
        if !job.ack()? {
            return Err("the ack returned `false`".into());
        }
    }
    Ok(())
}

impl Caller for Task {
    async fn enqueue(&mut self) -> Result<()> {
        self.queue.enqueue(&PAYLOAD, EnqueueOpts::default())?;
        Ok(())
    }

    async fn enqueue_for_idle_worker(&mut self, payload: String) -> Result<()> {
        self.queue.enqueue(&payload, EnqueueOpts::default())?;
        Ok(())
    }

    async fn enqueue_with_row(&mut self) -> Result<()> {
        let tx = self.database.transaction()?;
        tx.conn().prepare_cached(INSERT_ROW)?.execute([])?;
        self.queue
            .enqueue_tx(&tx, &PAYLOAD, EnqueueOpts::default())?;
        Ok(tx.commit()?)
    }

    async fn enqueue_batch(&mut self, jobs: usize) -> Result<()> {
        let tx = self.database.transaction()?;
        for _ in 0..jobs {
            self.queue
                .enqueue_tx(&tx, &PAYLOAD, EnqueueOpts::default())?;
        }
        tx.commit()?;
        Ok(())
    }

    /// Enqueues delayed jobs. [`Peer::WORKLOADS`] contains no other unclaimable ones.
    async fn enqueue_unclaimable(&mut self, _reason: Unclaimable, jobs: usize) -> Result<()> {
        let mut left = jobs;
        while left > 0 {
            let batch = left.min(BATCH);
            let tx = self.database.transaction()?;
            for _ in 0..batch {
                let options = EnqueueOpts {
                    delay: Some(DELAY),
                    priority: 10,
                    ..EnqueueOpts::default()
                };
                self.queue.enqueue_tx(&tx, &PAYLOAD, options)?;
            }
            tx.commit()?;
            left -= batch;
        }
        Ok(())
    }

    async fn wake(&mut self) -> Result<()> {
        self.database.notify(CHANNEL, &PAYLOAD)?;
        Ok(())
    }

    async fn claim_ack(&mut self) -> Result<bool> {
        match self.queue.claim_one(&self.worker)? {
            Some(job) if job.ack()? => Ok(true),
            Some(_) => Err("the ack returned `false`".into()),
            None => Ok(false),
        }
    }

    async fn claim_batch_ack(&mut self, jobs: usize) -> Result<usize> {
        let jobs = self.queue.claim_batch(&self.worker, i64::try_from(jobs)?)?;
        let ids: Vec<_> = jobs.iter().map(|job| job.id).collect();
        Ok(usize::try_from(self.queue.ack_batch(&ids, &self.worker)?)?)
    }

    async fn publish(&mut self) -> Result<()> {
        self.stream.publish(&PAYLOAD)?;
        Ok(())
    }

    async fn publish_batch(&mut self, events: usize) -> Result<()> {
        let tx = self.database.transaction()?;
        for _ in 0..events {
            self.stream.publish_tx(&tx, &PAYLOAD)?;
        }
        tx.commit()?;
        Ok(())
    }

    async fn read_since(&mut self, offset: usize, limit: usize) -> Result<usize> {
        let (offset, limit) = (i64::try_from(offset)?, i64::try_from(limit)?);
        Ok(self.stream.read_since(offset, limit)?.len())
    }
}

fn main() {
    peer_harness::main::<Honker>(Arguments::from_command_line());
}
