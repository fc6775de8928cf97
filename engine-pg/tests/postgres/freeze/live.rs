//! A live instance idles in every kind of transaction at once, next to a second instance that would
//! end them if it took the first for frozen.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use alkstore::{QueueOpts, SECOND, StopToken, Tx};
use alkstore_postgres::Postgres;
use sqlx::Executor as _;
use tokio::sync::Barrier;

use super::app::{App, NAME, Record, Result, insert};
use super::site::{Setup, Site, run_all, runtime};
use crate::support::within;

/// The time by which a frozen instance would have lost its transactions.
const IDLE: Duration = Duration::from_secs(25);

const HANDLE_TX: i64 = 1;
const STEP_TX: i64 = 2;
const CONSUMER: i64 = 3;
const BEGIN_TX: i64 = 4;
const KINDS: [i64; 4] = [HANDLE_TX, STEP_TX, CONSUMER, BEGIN_TX];

struct Case {
    setup: Setup,
    /// Whether the instance blocks its runtime's only thread, instead of awaiting a timer.
    blocks: bool,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let how = if self.blocks { "blocking" } else { "awaiting" };
        write!(f, "{how}/{}", self.setup)
    }
}

struct Idler {
    blocks: bool,
    /// The instance's number and the kind of each transaction that has begun.
    calls: Mutex<Vec<(i64, i64)>>,
    all_open: Barrier,
    is_idling: StopToken,
    has_idled: StopToken,
}

impl Idler {
    async fn idle(&self, app: &App, tx: &mut Tx<Postgres>, kind: i64) -> Result {
        let is_first_call = {
            let mut calls = self.calls.lock().unwrap();
            calls.push((app.number, kind));
            calls.iter().filter(|call| call.1 == kind).count() == 1
        };
        tx.connection().execute(insert(kind)).await?;
        if is_first_call && self.all_open.wait().await.is_leader() {
            self.is_idling.cancel();
            match self.blocks {
                true => std::thread::sleep(IDLE),
                false => tokio::time::sleep(IDLE).await,
            }
            self.has_idled.cancel();
        }
        self.has_idled.cancelled().await;
        Ok(())
    }

    async fn work(self: &Arc<Self>, app: &App, stop: &StopToken) {
        let worker = (app.store.worker("app", (Arc::clone(self), app.clone())))
            .handle_tx(app.work.slots(1), async |tx, attempt, kind| {
                let (idler, app) = &attempt.state;
                idler.idle(app, tx, kind).await
            })
            .handle(app.other.slots(1), async |run, kind| {
                let (idler, app) = run.state.clone();
                let idle = async move |tx: &mut Tx<Postgres>| idler.idle(&app, tx, kind).await;
                run.step_tx("idle", idle).await
            })
            .handle_tx(app.events.consumer(NAME), async |tx, event, kind| {
                let (idler, app) = &event.state;
                idler.idle(app, tx, kind).await
            });
        worker.run(stop.clone()).await.unwrap();
    }
}

pub(super) fn run(setups: &[Setup]) {
    let cases =
        (setups.iter()).flat_map(|&setup| [false, true].map(|blocks| Case { setup, blocks }));
    run_all(cases.collect(), |case| {
        Site::run(case.setup, async |site| idle(site, case.blocks).await);
        Ok("each transaction committed once".to_owned())
    });
}

async fn idle(site: &Site, blocks: bool) {
    let idler = Arc::new(Idler {
        blocks,
        calls: Mutex::default(),
        all_open: Barrier::new(KINDS.len()),
        is_idling: StopToken::new(),
        has_idled: StopToken::new(),
    });
    let (record, stop) = (Record::new(site), StopToken::new());
    let second = App::open(site.setup, &site.url(site.port), 2, &record).await;
    // The longest lease that still counts as short, so that a busy machine can renew it in time.
    let opts = QueueOpts::default().lease(5 * SECOND);
    for (queue, kind) in [("work", HANDLE_TX), ("other", STEP_TX)] {
        let queue = second.store.queue(queue, opts.clone()).unwrap().typed();
        queue.job(&kind).send().await.unwrap();
    }
    second.events.event(&CONSUMER).send().await.unwrap();

    // The first instance has its own thread, so that blocking it leaves the second running.
    let (setup, url) = (site.setup, site.url(site.port));
    let thread = std::thread::spawn({
        let (idler, record, stop) = (Arc::clone(&idler), Arc::clone(&record), stop.clone());
        move || {
            runtime().block_on(async {
                let first = App::open(setup, &url, 1, &record).await;
                tokio::join!(idler.work(&first, &stop), request(&idler, &first)).1
            })
        }
    });
    let watch = async {
        record.wait_for(&KINDS).await;
        stop.cancel();
    };
    let compete = async {
        idler.is_idling.cancelled().await;
        site.has_started();
        idler.work(&second, &stop).await;
    };
    within(IDLE * 3, async { tokio::join!(watch, compete) }).await;
    let committed = tokio::task::spawn_blocking(|| thread.join().unwrap());
    committed.await.unwrap().unwrap();

    assert_eq!(record.effects().await, KINDS);
    let mut calls = idler.calls.lock().unwrap().clone();
    calls.sort_unstable();
    assert_eq!(calls, KINDS.map(|kind| (1, kind)), "(instance, kind)");
}

async fn request(idler: &Idler, app: &App) -> Result {
    let mut tx = app.store.begin_tx().await?;
    idler.idle(app, &mut tx, BEGIN_TX).await?;
    Ok(tx.commit().await?)
}
