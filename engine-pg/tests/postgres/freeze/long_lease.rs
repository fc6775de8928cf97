//! With the default lease of five minutes, a silent instance only loses its transaction early if
//! someone is waiting for it.

use std::fmt;
use std::time::Duration;

use alkstore::{QueueOpts, StopToken, Store};
use alkstore_postgres::Postgres;
use sqlx::Executor as _;
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::app::{App, NAME, Record, insert};
use super::site::{Setup, Site, run_all};
use super::trial::TAKEOVER;
use crate::relay::{Relay, Stall};
use crate::support::{eventually, within};

/// The time by which the first instance would have lost its transaction.
const PAUSE: Duration = Duration::from_secs(25);

const LOCK_ROW: &str = "UPDATE totals SET total = total + 1";

/// Reports a waiter for each transaction that has run [`LOCK_ROW`].
const CITUS_LOCK_WAITS: &str = "SET allow_system_table_mods = on;
    CREATE FUNCTION pg_catalog.citus_backend_gpid() RETURNS bigint RETURN 10000000000 + pg_backend_pid();
    CREATE VIEW pg_catalog.citus_lock_waits AS SELECT 10000000000 + pid AS blocking_gpid
        FROM pg_locks JOIN pg_database ON oid = database
        WHERE datname = current_database() AND relation = 'totals'::regclass";

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    NobodyWaits,
    RequestWaitsForRow,
    RequestRetriesBriefly,
    /// Only a stand-in for `citus_lock_waits` shows this wait.
    RequestWaitsOnShard,
    /// The server rarely sees this wait, because a publish backs off between short tries.
    PublishWaitsForStream,
    /// The application's own transaction is stuck in the reply to one of our statements.
    ApplicationReadsSlowly,
}

struct Case(Kind, Setup);

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}/{}", self.0, self.1)
    }
}

pub(super) fn run(setups: &[Setup]) {
    use Kind::*;
    let kinds = [
        NobodyWaits,
        RequestWaitsForRow,
        RequestRetriesBriefly,
        RequestWaitsOnShard,
        PublishWaitsForStream,
        ApplicationReadsSlowly,
    ];
    let cases = (setups.iter()).flat_map(|&setup| kinds.map(|kind| Case(kind, setup)));
    run_all(cases.collect(), |&Case(kind, setup)| {
        Site::run(setup, async |site| trial(site, kind).await);
        Ok("as expected".to_owned())
    });
}

async fn trial(site: &Site, kind: Kind) {
    let (record, stop) = (Record::new(site), StopToken::new());
    let relay = Relay::stalling(site.port, record.observer.clone());
    let first = App::open(site.setup, &site.url(relay.port), 1, &record).await;
    let second = App::open(site.setup, &site.url(site.port), 2, &record).await;
    // The second instance has nothing to do, and must look for frozen sessions all the same.
    let idle = second.store.stream("empty").unwrap().typed::<i64>();
    let idle = (second.store.worker("idle", ())).handle(idle.consumer(NAME), async |_, _| Ok(()));
    let idle = spawn_local(idle.run(stop.clone()));

    let running = if kind == Kind::ApplicationReadsSlowly {
        let large = "SELECT alkstore.append('large', '[' || repeat(' ', 800000) || ']') FROM generate_series(1, 8)";
        record.observer.execute(large).await.unwrap();
        second
            .store
            .stream("large")
            .unwrap()
            .read_since(0, 1)
            .await
            .unwrap();
        relay.arm(Stall::LargeRow);
        spawn_local(read_in_tx(first.store))
    } else {
        let jobs = first
            .store
            .queue("once", QueueOpts::default().max_attempts(1));
        let jobs = jobs.unwrap().typed::<i64>();
        jobs.job(&1).send().await.unwrap();
        let worker = first.store.worker("app", relay.clone());
        let worker = worker.handle_tx(jobs.slots(1), async |tx, attempt, number| {
            tx.connection().execute(insert(number)).await?;
            tx.connection().execute(LOCK_ROW).await?;
            tx.publish_tx("log", &number).await?;
            attempt.state.stall();
            Ok(())
        });
        let running = worker.run(stop.clone());
        spawn_local(async { running.await.map(drop).unwrap() })
    };
    relay.stalled().await;
    site.has_started();

    match kind {
        Kind::NobodyWaits | Kind::ApplicationReadsSlowly => sleep(PAUSE).await,
        Kind::RequestWaitsForRow => drop(
            within(TAKEOVER, record.observer.execute(LOCK_ROW))
                .await
                .unwrap(),
        ),
        Kind::RequestRetriesBriefly => {
            let brief = || sqlx::AssertSqlSafe(format!("SET LOCAL lock_timeout = 400; {LOCK_ROW}"));
            within(TAKEOVER, async {
                while record.observer.execute(brief()).await.is_err() {
                    sleep(Duration::from_millis(400)).await;
                }
            })
            .await;
        }
        Kind::RequestWaitsOnShard => {
            site.database.sql(CITUS_LOCK_WAITS);
            within(TAKEOVER, async {
                let waits = || record.observer.fetch_all("TABLE citus_lock_waits");
                while !waits().await.unwrap().is_empty() {
                    sleep(Duration::from_millis(400)).await;
                }
            })
            .await;
        }
        Kind::PublishWaitsForStream => {
            let log = second.store.stream("log").unwrap();
            assert_eq!(within(TAKEOVER, log.publish(&2)).await.unwrap(), 1);
        }
    }
    relay.resume();
    if matches!(kind, Kind::NobodyWaits | Kind::ApplicationReadsSlowly) {
        eventually(async || record.effects().await == [1]).await;
    } else {
        eventually(async || site.database.sql("SELECT count(*) FROM alkstore.dead_jobs") == "1")
            .await;
        assert_eq!(record.effects().await, [0; 0]);
    }
    stop.cancel();
    running.await.unwrap();
    idle.await.unwrap().unwrap();
}

async fn read_in_tx(store: Store<Postgres>) {
    let mut tx = store.begin_tx().await.unwrap();
    tx.connection().execute(insert(1)).await.unwrap();
    assert!(!tx.read_since_tx("large", 0, 8).await.unwrap().is_empty());
    tx.commit().await.unwrap();
}
