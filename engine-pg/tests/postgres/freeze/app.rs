//! An instance of the application under test, and the record of its effects.
//!
//! Jobs and events carry a number. Transactional handlers insert it into `effects`, which has no
//! unique key, so that a repeated effect stays visible.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use alkstore::worker::{Failure, Worker};
use alkstore::{OnConflict, Policy, QueueOpts, SECOND, Store, Tx, TypedQueue, TypedStream};
use alkstore_postgres::{Postgres, PostgresOptions};
use sqlx::postgres::PgPoolOptions;
use sqlx::{AssertSqlSafe, Executor as _, PgPool, Row as _};

use super::site::{Setup, Site};
use crate::relay::Relay;

pub(super) const TABLES: &str = "CREATE TABLE effects (number bigint);
    CREATE TABLE totals AS SELECT 0 AS total";

/// The unique key, group and event key that both instances compete for.
pub(super) const KEY: &str = "key";
/// The name of the consumer, lock or schedule that they compete for.
pub(super) const NAME: &str = "name";

pub(super) type Result<T = ()> = std::result::Result<T, Failure>;

/// What a trial's instances share outside their stores.
pub(super) struct Record {
    /// A connection that bypasses the relay and the pooler.
    pub(super) observer: PgPool,
    /// Effects outside transactions, which may be repeated.
    seen: Mutex<BTreeSet<i64>>,
    /// The job or fan-in that the scenario has prepared.
    id: AtomicI64,
}

impl Record {
    pub(super) fn new(site: &Site) -> Arc<Self> {
        let pool = PgPoolOptions::new()
            .max_connections(1)
            .test_before_acquire(false);
        Arc::new(Self {
            observer: pool.connect_lazy(&site.database.socket_url()).unwrap(),
            seen: Mutex::default(),
            id: AtomicI64::new(0),
        })
    }

    /// Returns the committed effects in ascending order.
    pub(super) async fn effects(&self) -> Vec<i64> {
        let effects = sqlx::query_scalar("SELECT number FROM effects ORDER BY 1");
        effects.fetch_all(&self.observer).await.unwrap()
    }

    /// Waits until all these numbers have had an effect.
    pub(super) async fn wait_for(&self, numbers: &[i64]) {
        let mut pause = Duration::from_millis(10);
        loop {
            let mut found = self.effects().await;
            found.extend(self.seen.lock().unwrap().iter());
            if numbers.iter().all(|number| found.contains(number)) {
                return;
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 3 / 2).min(SECOND / 2);
        }
    }

    /// Returns a query's only value, which must be text.
    pub(super) async fn text(&self, query: &'static str) -> String {
        let row = sqlx::raw_sql(query).fetch_one(&self.observer).await;
        row.unwrap().get::<Option<String>, _>(0).unwrap_or_default()
    }
}

#[derive(Clone)]
pub(super) struct App {
    pub(super) store: Store<Postgres>,
    pub(super) work: TypedQueue<Postgres, i64>,
    pub(super) other: TypedQueue<Postgres, i64>,
    pub(super) events: TypedStream<Postgres, i64>,
    pub(super) record: Arc<Record>,
    /// 1 for the first instance and 2 for the second.
    pub(super) number: i64,
    /// Makes handlers wait after their `UPDATE` until this relay stalls.
    pub(super) waits_for: Option<Relay>,
}

impl App {
    pub(super) async fn open(setup: Setup, url: &str, number: i64, record: &Arc<Record>) -> Self {
        let options = PostgresOptions::new();
        let engine = match setup {
            Setup::Url | Setup::Pooler => options.open(url).await,
            Setup::Pool => options.over_pool(PgPool::connect_lazy(url).unwrap()).await,
        };
        let store = Store::new(engine.unwrap());
        let opts = QueueOpts::default().lease(2 * SECOND);
        Self {
            work: store.queue("work", opts.clone()).unwrap().typed(),
            other: store.queue("other", opts).unwrap().typed(),
            events: store.stream("events").unwrap().typed(),
            store,
            record: Arc::clone(record),
            number,
            waits_for: None,
        }
    }

    pub(super) fn worker(&self) -> Worker<Postgres, Self> {
        self.store.worker("app", self.clone())
    }

    /// Updates the row that all transactional handlers share, and records an effect.
    pub(super) async fn book(&self, tx: &mut Tx<Postgres>, number: i64) -> Result {
        let update = "UPDATE totals SET total = total + 1";
        tx.connection().execute(update).await?;
        if let Some(relay) = &self.waits_for {
            relay.stalled().await;
        }
        tx.connection().execute(insert(number)).await?;
        Ok(())
    }

    /// Records an effect that must not be repeated, outside the store.
    pub(super) async fn book_directly(&self, number: i64) -> Result {
        self.record.observer.execute(insert(number)).await?;
        Ok(())
    }

    /// Records an effect that may be repeated.
    pub(super) fn see(&self, number: i64) {
        self.record.seen.lock().unwrap().insert(number);
    }

    pub(super) fn id(&self) -> i64 {
        self.record.id.load(Ordering::SeqCst)
    }

    pub(super) fn set_id(&self, id: i64) {
        self.record.id.store(id, Ordering::SeqCst);
    }

    /// Sends a job with the contested key and group, and returns its id.
    pub(super) async fn send(&self, number: i64, delay: Duration) -> Result<i64> {
        let job = self.work.job(&number).group(KEY).delay(delay);
        Ok(job.unique(KEY, OnConflict::RunAgain).send().await?.id)
    }

    /// Makes the queue's groups run in order, with further rules.
    pub(super) async fn order_groups(&self, rules: fn(Policy) -> Policy) -> Result {
        let policy = rules(Policy::default().group_limit(1));
        Ok(self.work.set_policy(policy).await?)
    }
}

pub(super) fn insert(number: i64) -> AssertSqlSafe<String> {
    AssertSqlSafe(format!("INSERT INTO effects VALUES ({number})"))
}
