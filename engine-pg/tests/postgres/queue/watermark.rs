//! Claims while an old snapshot keeps all deleted rows.

use std::time::Duration;

use alkstore::engine::{ClaimId, Outcome, Queues as _, Scope, Settlement};
use alkstore::{EnqueueOpts, Job, Queue, QueueOpts, Store, Tx};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::{Postgres, PostgresOptions};
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection};

use crate::support::database;

/// Number of operations in each sequence of the random test. Every sequence has its own queue.
const STEPS: u64 = 150;

/// Opens a transaction whose snapshot keeps all rows that are deleted from now on.
pub(crate) async fn hold_snapshot(database: &Database<'_>) -> PgConnection {
    let mut connection = PgConnection::connect(&database.url()).await.unwrap();
    let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM alkstore.jobs";
    connection.execute(begin).await.unwrap();
    connection
}

/// Two processes with random operations on a queue, and sometimes on an earlier one.
struct Processes {
    /// Number of the queue.
    sequence: u64,
    engines: Vec<Postgres>,
    stores: Vec<Store<Postgres>>,
    reader: PgConnection,
    open: Vec<Tx<Postgres>>,
    /// Jobs that were neither acked nor released.
    claimed: Vec<Job>,
    random: fastrand::Rng,
}

impl Processes {
    fn queue(&mut self) -> Queue<Postgres> {
        // On the earlier queues, claims have lapsed and delayed jobs are ready.
        let sequence = match self.random.u8(..10) {
            0 => self.random.u64(..=self.sequence),
            _ => self.sequence,
        };
        let name = format!("work-{sequence}");
        let store = &self.stores[self.random.usize(..self.stores.len())];
        let options = QueueOpts::default().max_attempts(1000);
        let options = options.lease(Duration::from_secs(2));
        store.queue(&name, options).unwrap()
    }

    fn options(&mut self) -> EnqueueOpts {
        let options = EnqueueOpts::default().priority(self.random.i64(-2..3));
        match self.random.u16(..500) {
            0 => options.run_at(self.random.i64(1..9)),
            1..75 => options.delay(Duration::from_secs(self.random.u64(0..3))),
            _ => options,
        }
    }

    async fn step(&mut self) {
        let (queue, options) = (self.queue(), self.options());
        match self.random.u8(..100) {
            0..25 => drop(queue.enqueue(&1, options).await.unwrap()),
            25..30 => drop(
                queue
                    .clone()
                    .typed()
                    .each(&[1; 12])
                    .__exact(options)
                    .send()
                    .await
                    .unwrap(),
            ),
            // Commits after later jobs were claimed.
            30..33 if self.open.len() < 4 => {
                let store = &self.stores[self.random.usize(..2)];
                let mut tx = store.begin_tx().await.unwrap();
                queue
                    .typed()
                    .job(&1)
                    .__exact(options)
                    .send_tx(&mut tx)
                    .await
                    .unwrap();
                self.open.push(tx);
            }
            33..40 if !self.open.is_empty() => {
                let tx = self.open.swap_remove(self.random.usize(..self.open.len()));
                match self.random.bool() {
                    true => tx.commit().await.unwrap(),
                    false => tx.rollback().await.unwrap(),
                }
            }
            40..60 if !self.claimed.is_empty() => self.end_claim().await,
            _ => self.claim(&queue).await,
        }
    }

    /// Releases a claim, retries its job, or lets the claim lapse.
    async fn end_claim(&mut self) {
        let job = self
            .claimed
            .swap_remove(self.random.usize(..self.claimed.len()));
        let claim = ClaimId {
            queue: &job.queue,
            id: job.id,
            claims: job.claims,
        };
        let outcome = match self.random.u8(..3) {
            0 => Outcome::Release { delay: 0 },
            1 => Outcome::Retry {
                delay: self.random.i64(..2),
                error: "again",
            },
            _ => return,
        };
        let mut ends = [Settlement::release(claim)];
        ends[0].outcome = outcome;
        let settled = self.engines[0].settle_claims(Scope::AutoCommit, &ends);
        settled.await.unwrap();
    }

    /// Claims some jobs, which must be the first ones of a scan of the whole table.
    async fn claim(&mut self, queue: &Queue<Postgres>) {
        let limit = self.random.i64(1..6);
        let now = "floor(date_part('epoch', clock_timestamp()))::bigint";
        let first = format!(
            "SELECT {now}, ARRAY(
                 SELECT id FROM alkstore.jobs
                 WHERE queue = $1 AND coalesce(claim_expires_at < {now}, true)
                     AND (run_at <= {now} OR run_at <= created_at AND last_error IS NULL)
                 ORDER BY priority DESC, run_at, id LIMIT {limit}
             )"
        );
        let first = sqlx::query_as(AssertSqlSafe(first)).bind(queue.name());
        let first = first.fetch_one(&mut self.reader);
        let (before, expected): (i64, Vec<i64>) = first.await.unwrap();
        let jobs = queue.claim_batch("w", limit).await.unwrap();
        let ids: Vec<_> = jobs.iter().map(|job| job.id).collect();
        let after = sqlx::query_scalar(AssertSqlSafe(format!("SELECT {now}")));
        let after: i64 = after.fetch_one(&mut self.reader).await.unwrap();
        // In the next second, other jobs may be ready.
        assert!(
            before != after || ids == expected,
            "claimed {ids:?}, expected {expected:?}"
        );
        for job in jobs {
            match self.random.u8(..200) {
                0 => self.claimed.push((*job).clone()),
                _ => assert!(job.ack().await.unwrap()),
            }
        }
    }
}

#[tokio::test]
async fn claims_keep_their_order_beside_an_old_snapshot() {
    let sequences = alkstore_contract_tests::dials::size(4_u64, 40);
    let database = database();
    let mut engines = Vec::new();
    for _ in 0..2 {
        engines.push(
            PostgresOptions::new()
                .low_thresholds()
                .open(&database.url())
                .await
                .unwrap(),
        );
    }
    let snapshot = hold_snapshot(&database).await;
    let seed = alkstore_contract_tests::dials::seed().unwrap_or_else(|| fastrand::u64(..));
    println!("seed {seed}");
    let mut processes = Processes {
        sequence: 0,
        reader: PgConnection::connect(&database.url()).await.unwrap(),
        stores: engines.iter().cloned().map(Store::new).collect(),
        engines,
        open: Vec::new(),
        claimed: Vec::new(),
        random: fastrand::Rng::with_seed(seed),
    };
    for sequence in 0..sequences {
        processes.sequence = sequence;
        for _ in 0..STEPS {
            processes.step().await;
        }
    }
    drop(snapshot);
}

/// A survey reads the first jobs of some priorities only.
#[tokio::test]
async fn jobs_of_many_priorities_are_found_beside_an_old_snapshot() {
    const PRIORITIES: i64 = 40;
    let database = database();
    let store = Store::new(
        PostgresOptions::new()
            .low_thresholds()
            .open(&database.url())
            .await
            .unwrap(),
    );
    let snapshot = hold_snapshot(&database).await;
    let queue = store.queue("work", QueueOpts::default()).unwrap();
    let enqueue = async |priority| {
        let options = EnqueueOpts::default().priority(priority);
        queue.enqueue(&1, options).await.unwrap()
    };
    let run_one = async || {
        let job = queue.claim_one("w").await.unwrap().unwrap();
        assert!(job.ack().await.unwrap());
    };
    // These priorities are known before the others.
    for priority in 0..5 {
        enqueue(priority).await;
        run_one().await;
    }
    for priority in 0..PRIORITIES {
        enqueue(priority).await;
    }
    for _ in 0..100 {
        enqueue(PRIORITIES).await;
        run_one().await;
    }
    let jobs = queue.claim_batch("w", 100).await.unwrap();
    let priorities: Vec<_> = jobs.iter().map(|job| job.priority).collect();
    assert_eq!(priorities, (0..PRIORITIES).rev().collect::<Vec<_>>());
    drop(snapshot);
}
