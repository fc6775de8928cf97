//! The workloads, which use only the public API.
//!
//! A worker sizes its claims by how fast the server responds, so callgrind changes its behaviour
//! under load. Backlogs therefore use explicit claims and acks, and `handle_tx` is counted
//! without its claims.

use alkstore::{Policy, TypedQueue};
use alkstore_benches::table::print_row;
use alkstore_postgres::Postgres;
use alkstore_test_postgres::Database;
use clap::ValueEnum;

use crate::Result;
use crate::clients::{Client, Workers};
use crate::counter::{Count, Counter, SENDER};
use crate::saga::Variant;

/// How a workload is sampled. Taking the median ignores rounds in which the store opened a
/// connection, planned a statement for the first time or ran periodic maintenance.
#[derive(Clone, Copy)]
struct Rounds {
    /// Jobs in each round.
    jobs: u32,
    warm_up: usize,
    measured: usize,
}

const SINGLE: Rounds = Rounds {
    jobs: 1,
    warm_up: 10,
    measured: 15,
};
/// A long warm-up, because the engine resets a session more cheaply after many transactions in a row.
const TX: Rounds = Rounds {
    jobs: 5,
    warm_up: 30,
    measured: 5,
};
/// A long warm-up, because each session plans an ack five times before it caches the plan.
const TX_WORKER: Rounds = Rounds {
    jobs: 10,
    warm_up: 14,
    measured: 5,
};
const BACKLOG: Rounds = Rounds {
    jobs: 2 * CLAIM_SIZE,
    warm_up: 2,
    measured: 7,
};

const GROUPS: u32 = 1000;
const GROUP_SIZE: u32 = 10;
/// Jobs per explicit claim, as for a busy worker that prefetches.
const CLAIM_SIZE: u32 = 32;
/// Jobs that the longer workflow stores. The shorter one stores one.
const STORED_JOBS: u32 = 5;

pub(crate) const INSERT_ROW: &str = "INSERT INTO business VALUES (1)";
/// The average number of rows per transaction, among the latest `$1` rows.
const JOBS_PER_COMMIT: &str = "SELECT count(*)::float8 / count(DISTINCT tx)
    FROM (SELECT xmin::text AS tx FROM business ORDER BY ctid DESC LIMIT $1) AS latest";

#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub(crate) enum Workload {
    /// Single jobs for an idle worker, and then for two workers in separate stores.
    Lone,
    /// Single jobs in an ordered group for an idle worker.
    LoneGrouped,
    /// A backlog, claimed and acked 32 jobs at a time.
    Backlog,
    /// The same in 1,000 ordered groups whose jobs were sent round-robin.
    GroupsInterleaved,
    /// The same in 1,000 ordered groups that were each sent at once.
    GroupsAtOnce,
    /// An application row and a job in one transaction.
    RowAndJob,
    /// A worker that inserts a row per job with `handle_tx`, without its claims.
    HandleTx,
    /// The same with `per_commit(10)`. The slow server makes the worker commit before it has ten.
    PerCommit,
    /// The same with `batches(10)` and ten inserts, so that every commit has ten jobs.
    Batches,
    /// Single events, published or appended, for an idle consumer with `handle_tx`.
    Events,
    /// Single workflows with plain steps.
    Steps,
    /// Single workflows that send jobs with `step_tx`, and end with a plain step.
    Sends,
    /// The same, but they end with `point_of_no_return`.
    SendsAndPivot,
    /// The same, but the jobs are compensations that are never needed.
    Compensations,
}

impl Workload {
    /// Returns the workflow that this workload runs, if any.
    pub(crate) fn variant(self) -> Option<Variant> {
        match self {
            Self::Sends => Some(Variant::Sends),
            Self::SendsAndPivot => Some(Variant::SendsAndPivot),
            Self::Compensations => Some(Variant::Compensations),
            _ => None,
        }
    }

    /// Creates the tables, the policy and the backlog.
    pub(crate) async fn prepare(self, database: &Database<'_>) -> Result {
        database.sql("CREATE TABLE business (v int)");
        let Client { store, queue } = Client::open(&database.url(), SENDER).await?;
        if matches!(
            self,
            Self::LoneGrouped | Self::GroupsInterleaved | Self::GroupsAtOnce
        ) {
            queue.set_policy(Policy::default().group_limit(1)).await?;
        }
        let payloads = Vec::from_iter(0..GROUPS * GROUP_SIZE);
        let jobs = queue.each(&payloads);
        let backlog = match self {
            Self::Backlog => Some(jobs),
            Self::GroupsInterleaved => Some(jobs.group_by(|n| (n % GROUPS).to_string())),
            Self::GroupsAtOnce => Some(jobs.group_by(|n| (n / GROUP_SIZE).to_string())),
            _ => None,
        };
        if let Some(backlog) = backlog {
            backlog.send().await?;
            // Otherwise we would mostly measure the first job of each interleaved group.
            claim_and_ack(&queue, GROUPS).await?;
        }
        store.close().await;
        Ok(())
    }

    /// Runs the workload and prints its rows.
    pub(crate) async fn measure(self, url: &str, counter: &Counter) -> Result {
        match self {
            Self::Lone | Self::LoneGrouped => self.lone_jobs(url, counter).await,
            Self::Backlog | Self::GroupsInterleaved | Self::GroupsAtOnce => {
                self.backlog(url, counter).await
            }
            Self::RowAndJob => self.row_and_job(url, counter).await,
            Self::HandleTx | Self::PerCommit | Self::Batches => self.handle_tx(url, counter).await,
            Self::Events => self.events(url, counter).await,
            Self::Steps | Self::Sends | Self::SendsAndPivot | Self::Compensations => {
                self.workflows(url, counter).await
            }
        }
    }

    async fn lone_jobs(self, url: &str, counter: &Counter) -> Result {
        let Client { store, queue } = Client::open(url, SENDER).await?;
        let round = async |workers: &mut Workers| {
            let mut job = queue.job(&0);
            if self == Self::LoneGrouped {
                job = job.group("group");
            }
            job.send().await?;
            workers.wait_for(1).await
        };
        let mut workers = Workers::new();
        workers.add(url, self).await?;
        let counts = per_job(counter, SINGLE, async || round(&mut workers).await).await?;
        self.print("send", &counts, |count| count.sender);
        let one_worker = self.print("claim to ack", &counts, |count| count.workers);
        self.print("send to ack", &counts, |count| count.sender + count.workers);
        if self == Self::Lone {
            workers.add(url, self).await?;
            let counts = per_job(counter, SINGLE, async || round(&mut workers).await).await?;
            self.print("another idle process", &counts, |count| {
                count.workers - one_worker
            });
        }
        store.close().await;
        workers.stop().await
    }

    async fn events(self, url: &str, counter: &Counter) -> Result {
        let Client { store, .. } = Client::open(url, SENDER).await?;
        let stream = store.stream("events")?.typed::<u32>();
        let mut workers = Workers::new();
        workers.add(url, self).await?;
        for method in ["publish", "append"] {
            let round = async || {
                if method == "publish" {
                    stream.event(&0).send().await?;
                } else {
                    let mut tx = store.begin_tx().await?;
                    stream.event(&0).send_tx(&mut tx).await?;
                    tx.commit().await?;
                }
                workers.wait_for(1).await
            };
            let counts = per_job(counter, SINGLE, round).await?;
            self.print(method, &counts, |count| count.sender);
            self.print("read to commit", &counts, |count| count.workers);
        }
        store.close().await;
        workers.stop().await
    }

    async fn backlog(self, url: &str, counter: &Counter) -> Result {
        let Client { store, queue } = Client::open(url, "worker").await?;
        let round = async || claim_and_ack(&queue, BACKLOG.jobs).await;
        let counts = per_job(counter, BACKLOG, round).await?;
        self.print("claim to ack", &counts, |count| count.workers);
        store.close().await;
        Ok(())
    }

    async fn row_and_job(self, url: &str, counter: &Counter) -> Result {
        let Client { store, queue } = Client::open(url, SENDER).await?;
        let round = async || {
            for n in 0..TX.jobs {
                let mut tx = store.begin_tx().await?;
                sqlx::query(INSERT_ROW).execute(tx.connection()).await?;
                queue.job(&n).send_tx(&mut tx).await?;
                tx.commit().await?;
            }
            Ok(())
        };
        let counts = per_job(counter, TX, round).await?;
        self.print("begin to commit", &counts, |count| count.sender);
        store.close().await;
        Ok(())
    }

    async fn handle_tx(self, url: &str, counter: &Counter) -> Result {
        let Client { store, queue } = Client::open(url, SENDER).await?;
        let mut workers = Workers::new();
        let drainer = if self == Self::PerCommit {
            Some(Client::open(url, "worker").await?)
        } else {
            workers.add(url, self).await?;
            None
        };
        let payloads = Vec::from_iter(0..TX_WORKER.jobs);
        let round = async || {
            queue.each(&payloads).send().await?;
            match &drainer {
                Some(drainer) => drainer.drain_sharing().await,
                None => workers.wait_for(TX_WORKER.jobs).await,
            }
        };
        let counts = per_job(counter, TX_WORKER, round).await?;
        // A worker commits early if the server is slow, so show how much sharing we really got.
        let mut tx = store.begin_tx().await?;
        let sharing = sqlx::query_scalar::<_, f64>(JOBS_PER_COMMIT)
            .bind(i64::from(TX_WORKER.jobs) * i64::try_from(TX_WORKER.measured)?)
            .fetch_one(tx.connection())
            .await?;
        tx.rollback().await?;
        let part = format!("begin to commit, {sharing:.1} jobs per commit");
        self.print(&part, &counts, |count| count.transactions);
        if let Some(drainer) = drainer {
            drainer.store.close().await;
        }
        store.close().await;
        workers.stop().await
    }

    async fn workflows(self, url: &str, counter: &Counter) -> Result {
        let Client { store, queue } = Client::open(url, SENDER).await?;
        let round = async |workers: &mut Workers, jobs: u32| {
            queue.job(&jobs).send().await?;
            workers.wait_for(1).await
        };
        let mut workers = Workers::new();
        workers.add(url, self).await?;
        let counts = per_job(counter, SINGLE, async || round(&mut workers, 1).await).await?;
        let short = self.print("claim to ack, with one step", &counts, |count| {
            count.workers
        });
        let counts = per_job(counter, SINGLE, async || {
            round(&mut workers, STORED_JOBS).await
        })
        .await?;
        // The difference leaves out the claim, the last step and the ack.
        self.print("each further step", &counts, |count| {
            (count.workers - short) / i64::from(STORED_JOBS - 1)
        });
        store.close().await;
        workers.stop().await
    }

    /// Prints one row of the table and returns its median.
    fn print(self, part: &str, counts: &[Count], select: impl Fn(&Count) -> i64) -> i64 {
        let mut values = Vec::from_iter(counts.iter().map(select));
        values.sort_unstable();
        let median = values[values.len() / 2];
        let name = self.to_possible_value().unwrap_or_default();
        let mut row = vec![format!("{}: {part}", name.get_name())];
        row.extend([median, values[0], values[values.len() - 1]].map(|n| (n / 1000).to_string()));
        print_row(&row);
        median
    }
}

/// Returns the instructions per job for each measured round.
async fn per_job(
    counter: &Counter,
    rounds: Rounds,
    mut round: impl AsyncFnMut() -> Result,
) -> Result<Vec<Count>> {
    let mut counts = Vec::new();
    for _ in 0..rounds.warm_up + rounds.measured {
        round().await?;
        let count = counter.take().await?;
        counts.push(Count {
            sender: count.sender / i64::from(rounds.jobs),
            transactions: count.transactions / i64::from(rounds.jobs),
            workers: count.workers / i64::from(rounds.jobs),
        });
    }
    Ok(counts.split_off(rounds.warm_up))
}

async fn claim_and_ack(queue: &TypedQueue<Postgres, u32>, jobs: u32) -> Result {
    let mut remaining = jobs;
    while remaining > 0 {
        let claimed = queue
            .claim_batch("bench", remaining.min(CLAIM_SIZE).into())
            .await?;
        if claimed.is_empty() {
            return Err("a claim from the backlog returned no jobs".into());
        }
        remaining -= u32::try_from(queue.ack_batch(&claimed).await?)?;
    }
    Ok(())
}
