//! One scenario, rewound at one commit.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use alkstore::{SECOND, StopToken, Store};
use alkstore_contract_tests::postgres_server::Database;
use alkstore_postgres::PostgresOptions;
use sqlx::{AssertSqlSafe, Executor as _};
use tokio::runtime::Builder;
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{sleep, timeout};

use crate::app::App;
use crate::audit;
use crate::record::Record;
use crate::scenarios::{Scenario, Service};

/// Orders from this number on are sent after the rewind.
pub(crate) const FIRST_NEW_ORDER: i64 = 11;

/// The longest legitimate wait is for a consumer's or scheduler's lease of 15 seconds.
const HANG: Duration = Duration::from_secs(90);

/// Trials start one at a time. That slows their starts down on a busy machine, before the running
/// ones miss their lease renewals.
static STARTING: Semaphore = Semaphore::const_new(1);

/// A failover always ends these sessions, even behind a pooler, and idle workers rely on that.
const END_LISTENERS: &str = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
    WHERE datname = current_database() AND pid <> pg_backend_pid() AND query ~ 'LISTEN |SELECT 1$'";

/// Failures depend on timing and may not repeat, so they list the writes of each commit.
const HISTORY: &str = "SELECT concat_ws(' ', pg_xact_commit_timestamp(writes.xmin)::time,
        CASE WHEN writes.xmin = rewound_by THEN '(rewinds)' END, change)
    FROM rewind.writes, rewind.plan ORDER BY pg_xact_commit_timestamp(writes.xmin), position LIMIT 500";

#[derive(Clone, Copy)]
pub(crate) struct Rewind {
    /// The first and last commit that are lost, counted from 1.
    pub(crate) first: i64,
    pub(crate) last: i64,
    /// See [`Record::call_service`].
    pub(crate) is_slow: bool,
}

#[derive(Clone, Copy)]
pub(crate) struct Trial {
    pub(crate) scenario: Scenario,
    pub(crate) rewind: Option<Rewind>,
    /// SQL that switches off one of alkstore's checks.
    pub(crate) sabotage: &'static str,
}

pub(crate) struct Passed {
    pub(crate) commits: i64,
    pub(crate) summary: String,
}

impl fmt::Display for Trial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.scenario.name)?;
        self.rewind.map_or(Ok(()), |rewind| {
            let pace = if rewind.is_slow { "slow" } else { "fast" };
            write!(f, "/{}-{}/{pace}", rewind.first, rewind.last)
        })
    }
}

impl Trial {
    pub(crate) fn run(&self, template: &Database<'_>) -> Result<Passed, String> {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let starting = runtime.block_on(STARTING.acquire()).unwrap();
        let database = template.duplicate();
        LocalSet::new().block_on(&runtime, async {
            let apps = self.prepare(&database.socket_url()).await;
            drop(starting);
            let record = &apps[0].record;
            let commits = timeout(HANG, self.drive(&apps)).await;
            let unfinished = record.texts("TABLE unfinished").await;
            let is_finished = commits.is_ok() && unfinished.is_empty();
            record.require(is_finished, format!("work is stuck: {unfinished:?}"));
            let summary = audit::run(record, &self.scenario).await;
            tokio::join!(apps[0].store.close(), apps[1].store.close());
            let history = record.texts(HISTORY).await.join("\n");
            match (commits, &record.memory().violations[..]) {
                (Ok(commits), []) => Ok(Passed { commits, summary }),
                (_, violations) => Err(format!("{}\n{history}", violations.join("; "))),
            }
        })
    }

    async fn prepare(&self, url: &str) -> [App; 2] {
        let record = Arc::new(Record::new(url));
        let open = async || Store::new(PostgresOptions::new().open(url).await.unwrap()).boxed();
        let (one, other) = tokio::join!(open(), open());
        let apps = [[&one, &other], [&other, &one]].map(|stores| App::new(stores, url, &record));
        if let Some(prepare) = self.scenario.prepare {
            prepare(&apps[0]).await.unwrap();
        }
        if !self.rewind.is_some_and(|rewind| rewind.is_slow) {
            record.service_is_fast.cancel();
        }
        let (kept, last) = self
            .rewind
            .map_or((-1, -1), |lost| (lost.first - 1, lost.last));
        // The sabotage comes this late because opening a store repairs its functions.
        let arm = format!(
            "INSERT INTO rewind.plan VALUES ({kept}, {last}, 0);
            SELECT rewind.take_copy() WHERE {kept} = 0; {}",
            self.sabotage
        );
        record.observer.execute(AssertSqlSafe(arm)).await.unwrap();
        apps
    }

    /// Runs the scenario to its end, and returns the number of commits before the shutdown.
    async fn drive(&self, apps: &[App; 2]) -> i64 {
        let Scenario {
            send,
            backlog,
            later,
            ..
        } = self.scenario;
        let record = &apps[0].record;
        // The rewind may abort these sends, which leaves the same state as losing them.
        for order in 1..=backlog {
            send(&apps[0], order).await.ok();
        }
        let stop = StopToken::new();
        let services = self.start(apps, &stop);
        let is_idle = async || record.texts("TABLE unfinished").await.is_empty();
        let can_go_on = async || record.is_rewound().await || is_idle().await;
        wait_until(&can_go_on).await;
        for order in backlog + 1..=backlog + later {
            send(&apps[0], order).await.ok();
        }
        wait_until(&can_go_on).await;

        if self.rewind.is_some() {
            // This run may have needed fewer commits than the one that counted them.
            while !record.is_rewound().await {
                record.commit_unrelated().await;
            }
            record.rows::<()>(END_LISTENERS).await;
            let orders = FIRST_NEW_ORDER..FIRST_NEW_ORDER + backlog + later;
            for (order, app) in orders.zip(apps.iter().cycle()) {
                let is_stored = async || record.orders().await.contains(&order);
                wait_until(async || send(app, order).await.is_ok() || is_stored().await).await;
                record.require(is_stored().await, format!("order {order} wasn't stored"));
            }
            // Lets the workers claim again, but is shorter than the time between two heartbeats.
            sleep(SECOND / 3).await;
            record.service_is_fast.cancel();
            wait_until(&is_idle).await;
        }
        let (commits,) = record.rows("SELECT commits FROM rewind.plan").await[0];
        // A graceful shutdown lets the handlers of lost work make their last writes.
        stop.cancel();
        services.join_all().await;
        commits
    }

    fn start(&self, apps: &[App; 2], stop: &StopToken) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        match self.scenario.service {
            Service::Worker(worker) => {
                for app in apps {
                    let (run, record) = (worker(app).run(stop.clone()), Arc::clone(&app.record));
                    tasks.spawn_local(async move {
                        let error = run.await.err();
                        record.require(error.is_none(), format!("a worker failed: {error:?}"));
                    });
                }
            }
            Service::Client(call) => {
                let app = apps[0].clone();
                tasks.spawn_local(repeat(stop.clone(), async move || drop(call(&app).await)));
            }
        }
        if let Some(remind) = self.scenario.remind {
            let app = apps[1].clone();
            tasks.spawn_local(repeat(stop.clone(), async move || {
                for (id, order) in orders_to_remind(&app.record).await {
                    remind(&app, order, id).await.ok();
                }
            }));
        }
        tasks
    }
}

/// Returns the job id and number of each order that has begun, or whose sender doesn't know that
/// it was lost.
async fn orders_to_remind(record: &Record) -> Vec<(i64, i64)> {
    let mut lost = record.memory().jobs.clone();
    let stored = record.orders().await;
    lost.retain(|_, order| !stored.contains(order));
    let begun = "SELECT DISTINCT coalesce(job, 0), number FROM orders JOIN effects USING (number)";
    lost.into_iter().chain(record.rows(begun).await).collect()
}

async fn repeat(stop: StopToken, call: impl AsyncFn()) {
    while !stop.is_cancelled() {
        tokio::select! {
            () = stop.cancelled() => {}
            () = call() => sleep(SECOND / 2).await,
        }
    }
}

async fn wait_until(is_done: impl AsyncFn() -> bool) {
    let mut pause = SECOND / 25;
    while !is_done().await {
        sleep(pause).await;
        pause = (pause * 3 / 2).min(SECOND / 4);
    }
}
