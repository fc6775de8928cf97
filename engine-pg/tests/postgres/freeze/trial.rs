//! One scenario, stalled at one point.

use std::cell::Cell;
use std::time::{Duration, Instant};

use alkstore::{SECOND, StopToken};
use futures::future::LocalBoxFuture;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{sleep, timeout};

use super::app::{App, Record, Result};
use super::scenarios::Scenario;
use super::site::Site;
use crate::relay::{Counts, Relay, Stall};

/// The time within which work must go on.
pub(super) const TAKEOVER: Duration = Duration::from_secs(30);

/// The time after which any other wait counts as a hang.
const HANG: Duration = Duration::from_secs(90);

/// Numbers of the new work that the second instance sends during the stall, and after it.
pub(super) const PROBES: [i64; 2] = [100, 101];

const TRANSACTIONS: &str = r"SELECT string_agg(format('%s, %s: %s', state, wait_event,
        left(regexp_replace(query, '\s+', ' ', 'g'), 90)), ' | ' ORDER BY xact_start)
    FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()
        AND xact_start IS NOT NULL";

const JOBS: &str = "SELECT string_agg(to_json(jobs)::text, ' | ')
    FROM (SELECT id, attempts, last_error FROM alkstore.jobs ORDER BY id LIMIT 5) AS jobs";

pub(super) enum Outcome {
    /// The first instance finished without reaching the point.
    NotStalled(Counts),
    Recovered {
        /// The transactions that were open when the stall began.
        open: String,
        after: Duration,
    },
}

/// Stalls the first instance, and requires the second to finish the scenario's work and some new
/// work `within` a time. Then resumes the first, and checks that nothing has happened twice.
pub(super) async fn run(
    site: &Site,
    scenario: &Scenario,
    stall: Stall,
    within: Duration,
) -> std::result::Result<Outcome, String> {
    let record = Record::new(site);
    let relay = Relay::stalling(site.port, record.observer.clone());
    let mut first = App::open(site.setup, &site.url(relay.port), 1, &record).await;
    let second = App::open(site.setup, &site.url(site.port), 2, &record).await;
    let prepared = (scenario.prepare)(&second).await;
    prepared.map_err(|error| format!("preparing failed: {error:?}"))?;
    first.waits_for = matches!(stall, Stall::Updating(_)).then(|| relay.clone());

    relay.arm(stall);
    let mut frozen = match scenario.call {
        Some(call) => Running::call(&first, call),
        None => Running::worker(&first, scenario),
    };
    let finished = async {
        if let Stall::Updating(handlers) = stall {
            wait_for_updates(&record, handlers).await;
            relay.stall();
            std::future::pending::<()>().await;
        }
        if scenario.call.is_none() {
            record.wait_for(scenario.expected).await;
        }
        frozen.finish().await
    };
    tokio::select! {
        biased;
        () = relay.stalled() => {}
        finished = timeout(HANG, finished) => {
            finished.map_err(|_| "the first instance hangs without a stall")??;
            return Ok(Outcome::NotStalled(relay.counts()));
        }
    }
    // Gives the server time to run what it has received.
    sleep(SECOND / 10).await;
    let open = record.text(TRANSACTIONS).await;
    site.has_started();

    let (begun, mut survivor) = (Instant::now(), Running::worker(&second, scenario));
    let doing = Cell::new(String::new());
    let progress = async {
        if let Some(call) = scenario.then.or(scenario.call) {
            retry("its call", &doing, || call(&second)).await;
        }
        doing.set(format!("waiting for effects {:?}", scenario.expected));
        record.wait_for(scenario.expected).await;
        probe(scenario, &second, PROBES[0], &doing).await;
    };
    if timeout(within, progress).await.is_err() {
        let state = describe(&record, &doing).await;
        return Err(format!(
            "no progress in {within:?}; {state}\n  open at the stall: {open}"
        ));
    }
    let after = begun.elapsed();

    relay.resume();
    let aftermath = async {
        doing.set("waiting for the first instance to finish".to_owned());
        // Lets the first instance act on what it believed before the stall.
        sleep(SECOND / 2).await;
        let finished = frozen.finish().await;
        // A call may fail because of the stall, but a worker must outlast it.
        if scenario.call.is_none() {
            finished?;
        }
        first.store.close().await;
        // Any duplicate that the first instance has sent is ahead of this probe.
        probe(scenario, &second, PROBES[1], &doing).await;
        survivor.finish().await
    };
    let Ok(finished) = timeout(HANG, aftermath).await else {
        let state = describe(&record, &doing).await;
        return Err(format!("no progress after the stall had ended; {state}"));
    };
    finished?;
    let effects = record.effects().await;
    if effects.windows(2).any(|pair| pair[0] == pair[1]) {
        return Err(format!(
            "an effect happened twice: {effects:?}\n  open at the stall: {open}"
        ));
    }
    Ok(Outcome::Recovered { open, after })
}

/// A worker or a call.
struct Running {
    stop: StopToken,
    task: JoinHandle<Result>,
}

impl Running {
    fn worker(app: &App, scenario: &Scenario) -> Self {
        let stop = StopToken::new();
        let worker = (scenario.worker)(app).run(stop.clone());
        let task = spawn_local(async { Ok(worker.await.map(drop)?) });
        Self { stop, task }
    }

    fn call(app: &App, call: super::scenarios::Step) -> Self {
        let (app, stop) = (app.clone(), StopToken::new());
        let task = spawn_local(async move { call(&app).await });
        Self { stop, task }
    }

    async fn finish(&mut self) -> std::result::Result<(), String> {
        self.stop.cancel();
        let result = (&mut self.task).await.unwrap();
        result.map_err(|error| format!("an instance failed: {error:?}"))
    }
}

async fn wait_for_updates(record: &Record, handlers: i64) {
    let count = "SELECT count(*)::text FROM pg_stat_activity
        WHERE datname = current_database() AND state <> 'idle' AND query LIKE 'UPDATE totals%'";
    while record.text(count).await != handlers.to_string() {
        sleep(SECOND / 50).await;
    }
}

async fn probe(scenario: &Scenario, app: &App, number: i64, doing: &Cell<String>) {
    retry("sending new work", doing, || (scenario.probe)(app, number)).await;
    doing.set("waiting for new work to take effect".to_owned());
    app.record.wait_for(&[number]).await;
}

async fn retry<'a>(
    what: &str,
    doing: &Cell<String>,
    call: impl Fn() -> LocalBoxFuture<'a, Result>,
) {
    doing.set(format!("in {what}"));
    while let Err(error) = call().await {
        doing.set(format!("retrying {what} after: {error:?}"));
        sleep(SECOND / 2).await;
    }
}

async fn describe(record: &Record, doing: &Cell<String>) -> String {
    format!(
        "{}\n  effects: {:?}\n  jobs: {}\n  open now: {}",
        doing.take(),
        record.effects().await,
        record.text(JOBS).await,
        record.text(TRANSACTIONS).await
    )
}
