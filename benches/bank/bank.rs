//! The store of the bank, with its queues, policies and schedules.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use alkstore::{
    BoxedEngine, BoxedStore, CatchUp, JobState, Policy, QueueOpts, Store, TypedQueue, TypedStream,
};
use alkstore_postgres::PostgresOptions;
use alkstore_sql::{Dialect, query};
use alkstore_sqlite::{SqliteOptions, Synchronous};

use crate::books::{Books, Entry, Kind, Tx};
use crate::client::Config;
use crate::load::Load;
use crate::saga::{self, Scenario};
use crate::{EngineName, Plant, Result};

pub(crate) const CHANNEL: &str = "balances";
pub(crate) const LEASE_S: i64 = 2;
pub(crate) const MAX_ATTEMPTS: i64 = 1000;
pub(crate) const LIMIT: u8 = 3;
pub(crate) const GROUP_LIMIT: u8 = 2;
/// Claims a second on the rated queue.
pub(crate) const RATE: u8 = 4;
/// Events that a trim leaves.
pub(crate) const KEPT_EVENTS: i64 = 5;

#[derive(Clone)]
pub(crate) struct Bank {
    pub(crate) store: BoxedStore,
    pub(crate) config: Config,
    pub(crate) load: Load,
    /// New transfers wait for the workers.
    pub(crate) is_behind: Arc<AtomicBool>,
}

impl Bank {
    pub(crate) async fn open(config: &Config, clock_offset_s: i64) -> Result<Self> {
        let offset = Arc::new(clock_offset_s.into());
        let store = match config.arguments.engine {
            EngineName::Postgres => {
                // A short run wouldn't leave enough dead tuples for claims to use watermarks.
                let options = PostgresOptions::new()
                    .low_thresholds()
                    .pool(10)
                    .clock(&alkstore::testing::Clock::from_offset(offset));
                Store::new(options.open(&config.target).await?).boxed()
            }
            EngineName::Sqlite => {
                let mut options =
                    SqliteOptions::new().clock(&alkstore::testing::Clock::from_offset(offset));
                if config.uses_normal || config.has(Plant::NoSync) {
                    options = options.synchronous(Synchronous::Normal);
                }
                Store::new(options.open(&config.target).await?).boxed()
            }
        };
        Ok(Self {
            store,
            config: config.clone(),
            load: Load::of(&config.arguments),
            is_behind: Arc::default(),
        })
    }

    /// Creates the tables, policies, schedules and first sagas. Returns the first boundaries of the
    /// interval schedule and the cron schedule.
    pub(crate) async fn create(config: &Config) -> Result<[i64; 2]> {
        // A minute in the past, so that both schedules fire in the shortest run.
        let bank = Self::open(config, -60).await?;
        let (store, policy) = (&bank.store, Policy::default);
        store
            .with_tx(async |tx| Books::create(tx, Dialect::of(store)?, bank.load.accounts).await)
            .await?;
        let mut policies = vec![(Kind::Request, policy().keep_done(Duration::from_secs(60)))];
        if !config.has(Plant::NoPolicy) {
            policies.extend([
                (Kind::Grouped, policy().group_limit(1).hold_on_dead()),
                (
                    Kind::Limited,
                    policy().limit(LIMIT.into()).group_limit(GROUP_LIMIT.into()),
                ),
                (
                    Kind::Rated,
                    policy().rate(RATE.into(), Duration::from_secs(1)),
                ),
            ]);
        }
        for (kind, policy) in policies {
            bank.queue(kind)?.set_policy(policy).await?;
        }
        let (queue, entry) = (bank.queue(Kind::Interval)?, Entry::default());
        let interval = queue
            .job(&entry)
            .every(queue.name(), Duration::from_secs(3))
            .catch_up(CatchUp::All)
            .await?;
        let queue = bank.queue(Kind::Cron)?;
        let cron = queue
            .job(&entry)
            .cron(queue.name(), "* * * * *", "Europe/Berlin");
        let cron = cron.catch_up(CatchUp::All).await?;
        // Even the shortest run must have a saga of each kind.
        let mut rng = fastrand::Rng::new();
        for scenario in Scenario::ALL {
            for disputed in [false, true] {
                saga::start(&bank, &mut rng, scenario, disputed).await?;
            }
        }
        store.close().await;
        Ok([interval.next_at, cron.next_at])
    }

    /// Begins one of the application's own transactions. alkstore doesn't end these when their
    /// process freezes, so the bank limits them itself.
    pub(crate) async fn begin(&self) -> Result<Tx> {
        let mut tx = self.store.begin_tx().await?;
        if self.config.arguments.long_faults && Dialect::of(&self.store)? == Dialect::Postgres {
            let limit = "SET LOCAL idle_in_transaction_session_timeout = '5s'";
            query(limit).execute(&mut tx).await?;
        }
        Ok(tx)
    }

    pub(crate) fn queue(&self, kind: Kind) -> Result<TypedQueue<BoxedEngine, Entry>> {
        let opts = match kind {
            Kind::Salary => queue_opts().dead_letter_retention(Duration::from_secs(1)),
            _ => queue_opts(),
        };
        Ok(self.store.queue(&kind.name(), opts)?.typed())
    }

    pub(crate) fn stream(&self, kind: Kind) -> Result<TypedStream<BoxedEngine, Entry>> {
        Ok(self.store.stream(&kind.name())?.typed())
    }

    pub(crate) fn outbox(&self) -> Result<TypedQueue<BoxedEngine, Entry>> {
        Ok(self.store.outbox_with("receipts", queue_opts())?.typed())
    }

    /// Returns whether a queue has at least this number of jobs in a state. New business waits for
    /// that to end, so that a slow machine builds no backlog.
    pub(crate) async fn has_jobs(&self, kind: Kind, state: JobState, jobs: usize) -> Result<bool> {
        Ok(self.queue(kind)?.jobs(state, None, jobs).await?.jobs.len() == jobs)
    }

    /// Describes the streams and queues that have work left.
    pub(crate) async fn backlog(&self) -> Result<Vec<String>> {
        // A read gives staged events their offsets.
        self.stream(Kind::Transfer)?.read_since(0, 1000).await?;
        let stats = self.store.stats().await?;
        let streams = stats.streams.iter().filter(|stream| {
            let is_long = stream
                .first
                .is_some_and(|first| stream.head - first >= KEPT_EVENTS);
            is_long || stream.consumers.iter().any(|consumer| consumer.lag > 0)
        });
        let queues = stats.queues.iter().filter(|q| {
            let live = [q.ready, q.delayed, q.processing, q.lapsed, q.waiting];
            // Only salaries stay dead.
            live.iter().any(|count| count.at_least > 0)
                || q.dead.at_least > 0 && q.name != Kind::Salary.name()
        });
        let streams = streams.map(|stream| format!("{stream:?}"));
        Ok(streams
            .chain(queues.map(|queue| format!("{queue:?}")))
            .collect())
    }
}

pub(crate) fn queue_opts() -> QueueOpts {
    QueueOpts::default()
        .lease(Duration::from_secs(LEASE_S.unsigned_abs()))
        .max_attempts(MAX_ATTEMPTS)
        .constant_backoff(Duration::from_secs(1))
}
