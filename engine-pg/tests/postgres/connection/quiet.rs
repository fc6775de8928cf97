//! A service that makes one call every second or two. Its connections are idle between calls, which
//! never happens in tests that run at full speed.

use std::time::Duration;

use alkstore::worker::{Outcome, Worker};
use alkstore::{
    HOUR, OnConflict, Policy, SECOND, ScheduleOpts, StopToken, Store, Tx, TypedQueue, TypedStream,
};
use alkstore_contract_tests::postgres_server::{Database, PostgresServer, skip};
use alkstore_postgres::{Postgres, PostgresOptions};
use futures::future::join_all;
use sqlx::postgres::PgPoolOptions;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::relay::Relay;
use crate::support::{
    database, enqueue, eventually, isolated_server, open, queue, soon, use_reserved_connection,
};

/// Longer than the idle time after which the pool checks a connection.
const PAUSE: Duration = Duration::from_millis(1300);
const MAX_ROUNDS: usize = 20;

#[derive(Debug, Clone, Copy)]
enum Feature {
    Idle,
    Job,
    Transaction,
    Rollback,
    Unique,
    Group,
    Snooze,
    Result,
    FanIn,
    Workflow,
    Cancel,
    Publish,
    Append,
    ByKey,
    Notify,
    Lock,
    Schedule,
}

/// The most statements that a call and the work it triggers may run.
const BUDGETS: [(Feature, u64); 17] = [
    (Feature::Idle, 0),
    (Feature::Job, 7),
    (Feature::Transaction, 12),
    (Feature::Rollback, 4),
    (Feature::Unique, 7),
    (Feature::Group, 11),
    (Feature::Snooze, 11),
    (Feature::Result, 17),
    (Feature::FanIn, 16),
    (Feature::Workflow, 26),
    (Feature::Cancel, 7),
    (Feature::Publish, 8),
    (Feature::Append, 13),
    (Feature::ByKey, 21),
    (Feature::Notify, 3),
    (Feature::Lock, 3),
    (Feature::Schedule, 18),
];

/// Scales a budget for an application's pool, where a statement also needs its session checked, and
/// often its settings restored.
fn over_pool_budget(feature: Feature, budget: u64) -> u64 {
    // A fan-in's usual round takes the whole doubled budget, plus three statements to purge done
    // jobs: the check, the purge and the restore.
    let purge = if matches!(feature, Feature::FanIn) {
        3
    } else {
        0
    };
    2 * budget + purge
}

/// Handlers report through this channel when they get the payload `true`.
type Handled = mpsc::UnboundedSender<()>;

struct Service {
    feature: Feature,
    store: Store<Postgres>,
    jobs: TypedQueue<Postgres, bool>,
    events: TypedStream<Postgres, bool>,
}

impl Service {
    async fn open(feature: Feature, url: &str, over_pool: bool) -> alkstore::Result<Self> {
        let options = PostgresOptions::new().acquire_timeout(30 * SECOND);
        let store = Store::new(if over_pool {
            let pool = PgPoolOptions::new().max_connections(2).connect_lazy(url);
            options.over_pool(pool.unwrap()).await?
        } else {
            options.pool(2).open(url).await?
        });
        let name = format!("{feature:?}");
        let jobs = queue(&store, &name).typed();
        match feature {
            Feature::Group => jobs.set_policy(Policy::default().group_limit(1)).await?,
            Feature::Result => jobs.set_policy(Policy::default().keep_done(HOUR)).await?,
            Feature::Schedule => {
                let options = ScheduleOpts::default();
                store
                    .schedule("tick", "@every 2s", &name, &true, options)
                    .await?;
            }
            _ => {}
        }
        let events = store.stream(&name)?.typed();
        Ok(Self {
            feature,
            store,
            jobs,
            events,
        })
    }

    fn worker(&self, handled: Handled) -> Worker<Postgres, Handled> {
        let feature = self.feature;
        let slots = self.jobs.slots(4);
        let worker = self.store.worker("w", handled);
        match feature {
            Feature::Transaction => {
                worker.handle_tx(slots, async |_, job, _| Ok(job.state.send(())?))
            }
            Feature::Publish | Feature::Append => worker
                .handle_tx(self.events.consumer("c"), async |_, event, _| {
                    Ok(event.state.send(())?)
                }),
            Feature::ByKey => worker.handle(self.events.by_key(slots), async |job, _| {
                Ok(job.state.send(())?)
            }),
            _ => worker.handle(slots, move |mut job, reports| async move {
                if matches!(feature, Feature::Workflow) {
                    job.step("plain", async || Ok(1)).await?;
                    job.signal::<()>("go", HOUR).await?;
                    job.step_tx("in tx", async |_: &mut Tx<Postgres>| Ok(1))
                        .await?;
                }
                if reports {
                    job.state.send(())?;
                }
                Ok(match feature {
                    Feature::Snooze => Outcome::Snooze(HOUR),
                    _ => Outcome::Done,
                })
            }),
        }
    }

    /// Uses the feature once, and returns whether a handler will report.
    async fn call(&self) -> alkstore::Result<bool> {
        let Self {
            store,
            jobs,
            events,
            ..
        } = self;
        let job = jobs.job(&true);
        match self.feature {
            Feature::Idle => return Ok(false),
            Feature::Schedule => {}
            Feature::Job | Feature::Snooze => _ = job.send().await?,
            Feature::Unique => _ = job.unique("key", OnConflict::RunAgain).send().await?,
            Feature::Group => _ = job.group("group").send().await?,
            Feature::Result => _ = jobs.wait(job.send().await?, HOUR).await?,
            Feature::FanIn => _ = jobs.each(&[false; 2]).then(job).send().await?,
            Feature::Workflow => {
                let workflow = jobs.workflow(job.send().await?);
                workflow.signal_untyped("go", &()).await?;
            }
            Feature::Publish | Feature::ByKey => _ = events.event(&true).key("key").send().await?,
            Feature::Transaction => {
                let mut tx = store.begin_tx().await?;
                job.send_tx(&mut tx).await?;
                tx.commit().await?;
            }
            Feature::Append => {
                let mut tx = store.begin_tx().await?;
                events.event(&true).send_tx(&mut tx).await?;
                tx.commit().await?;
            }
            Feature::Rollback => {
                job.send_tx(&mut store.begin_tx().await?).await?;
                return Ok(false);
            }
            Feature::Cancel => {
                jobs.cancel(job.delay(HOUR).send().await?).await?;
                return Ok(false);
            }
            Feature::Notify => {
                let mut wakes = store.listen("channel").await?;
                store.notify("channel", &1).await?;
                wakes.recv().await;
                return Ok(false);
            }
            Feature::Lock => {
                store
                    .run_locked("lock", HOUR, async |_| alkstore::Result::Ok(()))
                    .await?;
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Calls a feature until three rounds have stayed within the budget, or else describes the rounds.
///
/// Other rounds may cost more: the pool grows at first, periodic work falls into some rounds, and
/// timeouts on a busy machine can replace a connection.
async fn overspending(
    database: &Database<'_>,
    feature: Feature,
    budget: u64,
    over_pool: bool,
) -> Option<String> {
    // Opening all stores at once would starve other tests.
    sleep(Duration::from_millis(200) * feature as u32).await;
    let relay = Relay::to(database.server().address());
    let service = Service::open(feature, &relay.url(database), over_pool)
        .await
        .unwrap();
    let (sender, mut handled) = mpsc::unbounded_channel();
    let stop = StopToken::new();
    let worker = tokio::spawn(service.worker(sender).run(stop.clone()));
    // A tick runs in a transaction, where its two statements are deliberately planned each time.
    let replanned = if matches!(feature, Feature::Schedule) {
        2
    } else {
        0
    };
    let mut costly = Vec::new();
    let mut cheap = 0;
    while cheap < 3 && costly.len() < MAX_ROUNDS {
        if service.call().await.unwrap() {
            soon(handled.recv()).await.unwrap();
        }
        sleep(PAUSE).await;
        let round = relay.take_traffic();
        let churn = round.opened + round.closed + round.abandoned;
        if churn + round.complaints == 0
            && round.prepared_again <= replanned
            && round.statements <= budget
        {
            cheap += 1;
        } else {
            costly.push(round);
        }
    }
    stop.cancel();
    worker.await.unwrap().unwrap();
    service.store.close().await;
    (costly.len() == MAX_ROUNDS).then(|| format!("{feature:?}: {costly:?}"))
}

/// The relay's URL has no password, so it doesn't work with an external server.
fn relayable_database() -> Option<Database<'static>> {
    if !PostgresServer::shared().is_own() {
        skip("the relay needs the tests' own server");
        return None;
    }
    Some(database())
}

#[rstest::rstest]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn occasional_calls_reuse_connections_and_statements(#[values(false, true)] over_pool: bool) {
    let Some(server) = isolated_server() else {
        return;
    };
    let database = server.create_database();
    open(&database).await.close().await;
    let services = BUDGETS.map(|(feature, budget)| {
        let budget = if over_pool {
            over_pool_budget(feature, budget)
        } else {
            budget
        };
        Box::pin(overspending(&database, feature, budget, over_pool))
    });
    let failures = Vec::from_iter(join_all(services).await.into_iter().flatten());
    assert!(failures.is_empty(), "{failures:#?}");
}

#[tokio::test]
async fn a_write_replaces_connections_that_died_while_idle() {
    let Some(database) = relayable_database() else {
        return;
    };
    let relay = Relay::to(database.server().address());
    let store = Store::<Postgres>::open(&relay.url(&database))
        .await
        .unwrap();
    let work = queue(&store, "work");
    let fill_pool = async || {
        for tx in join_all((0..6).map(|_| store.begin_tx())).await {
            tx.unwrap().commit().await.unwrap();
        }
        sleep(PAUSE).await;
    };
    fill_pool().await;
    database.terminate("application_name = 'alkstore'");
    enqueue(&work, 1).await;

    fill_pool().await;
    relay.forget_connections();
    relay.take_traffic();
    enqueue(&work, 2).await;
    // Each check of a silent connection lasts until its timeout.
    let checked = relay.traffic().abandoned;
    assert!(checked <= 1, "the call waited for {checked} connections");
}

/// The server counts other endings in `sessions_abandoned`, and logs some as connection resets.
#[rstest::rstest]
#[tokio::test]
async fn sessions_are_named_and_end_cleanly(#[values(false, true)] over_pool: bool) {
    let Some(database) = relayable_database() else {
        return;
    };
    let mut rounds = Vec::new();
    // On a busy machine, closing a connection can time out.
    while rounds.len() < 5 {
        let relay = Relay::to(database.server().address());
        let url = relay.url(&database);
        let pool = PgPoolOptions::new().connect_lazy(&url).unwrap();
        let engine = if over_pool {
            PostgresOptions::new().over_pool(pool.clone()).await
        } else {
            PostgresOptions::new().listener_url(&url).open(&url).await
        };
        let store = Store::new(engine.unwrap());
        let _wakes = store.listen("channel").await.unwrap();
        use_reserved_connection(&store).await;
        let named = database.sql(
            "SELECT count(*) FROM pg_stat_activity
             WHERE datname = current_database() AND application_name = 'alkstore'",
        );
        store.close().await;
        pool.close().await;
        eventually(async || {
            let traffic = relay.traffic();
            traffic.opened == traffic.closed + traffic.abandoned
        })
        .await;
        if named == "2" && relay.traffic().abandoned == 0 {
            return;
        }
        rounds.push(format!("{named} named, {:?}", relay.traffic()));
    }
    panic!("{rounds:#?}");
}

/// Background work borrows a pooled connection while it waits for the reserved one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_reserved_connection_opens_although_logins_are_slow() {
    let Some(database) = relayable_database() else {
        return;
    };
    let relay = Relay::to(database.server().address());
    let store = Store::<Postgres>::open(&relay.url(&database))
        .await
        .unwrap();
    let work = queue(&store, "work");
    enqueue(&work, 1).await;
    relay.delay_logins(SECOND);
    let used = "SELECT count(*) FROM pg_stat_activity
        WHERE datname = current_database() AND application_name = 'alkstore' AND query LIKE '%INSERT%'";
    eventually(async || {
        enqueue(&work, 1).await;
        use_reserved_connection(&store).await;
        database.sql(used) == "2"
    })
    .await;
}
