//! Handlers that could defeat the leases on transactions.

use std::fmt;
use std::sync::mpsc;
use std::sync::{Arc, Mutex};

use alkstore::worker::Received;
use alkstore::{SECOND, StopToken, Tx};
use alkstore_postgres::Postgres;
use sqlx::Executor as _;
use tokio::task::{spawn_blocking, spawn_local};

use super::app::{App, NAME, Record, Result};
use super::handlers::{Worker, in_tx};
use super::site::{Setup, Site, run_all, runtime};
use super::trial::TAKEOVER;
use crate::relay::Relay;
use crate::support::within;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    /// The process is alive, but the handler blocks its thread beyond its run limit.
    BlocksInHandler,
    BlocksInStep,
    BlocksInConsumerTx,
    BlocksInConsumer,
    BlocksBeforeItsFuture,
    BlocksInSharedTx,
    /// Earlier handlers on the same session have released all of its advisory locks.
    FreezesAfterUnlocking,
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
        BlocksInHandler,
        BlocksInStep,
        BlocksInConsumerTx,
        BlocksInConsumer,
        BlocksBeforeItsFuture,
        BlocksInSharedTx,
        FreezesAfterUnlocking,
    ];
    let cases = (setups.iter()).flat_map(|&setup| kinds.map(|kind| Case(kind, setup)));
    run_all(cases.collect(), |&Case(kind, setup)| {
        Site::run(setup, async |site| match kind {
            FreezesAfterUnlocking => freeze_after_unlocking(site).await,
            _ => block(site, kind).await,
        });
        Ok("the other instance took over".to_owned())
    });
}

/// Runs the second instance's worker until it has handled number 1.
async fn take_over(site: &Site, record: &Record, second: Worker) {
    site.has_started();
    let stop = StopToken::new();
    let running = spawn_local(second.run(stop.clone()));
    within(TAKEOVER, record.wait_for(&[1])).await;
    stop.cancel();
    running.await.unwrap().unwrap();
}

struct Blocker {
    has_blocked: StopToken,
    /// Disconnected when the handler may go on.
    may_go_on: Mutex<mpsc::Receiver<()>>,
}

impl Blocker {
    async fn block(&self, app: &App, tx: &mut Tx<Postgres>) -> Result {
        app.book(tx, 1).await?;
        self.block_thread();
        Ok(())
    }

    fn block_thread(&self) {
        self.has_blocked.cancel();
        self.may_go_on.lock().unwrap().recv().ok();
    }
}

async fn block(site: &Site, kind: Kind) {
    let (record, stop) = (Record::new(site), StopToken::new());
    let (setup, url) = (site.setup, site.url(site.port));
    let second = App::open(setup, &url, 2, &record).await;
    // The worker only prefetches, and so shares transactions, once it has seen quick jobs.
    let mut numbers = vec![
        0;
        if kind == Kind::BlocksInSharedTx {
            43
        } else {
            0
        }
    ];
    numbers.push(1);
    second.work.each(&numbers).send().await.unwrap();
    second.events.event(&1).send().await.unwrap();
    let (unblock, may_go_on) = mpsc::channel();
    let blocker = Arc::new(Blocker {
        has_blocked: StopToken::new(),
        may_go_on: Mutex::new(may_go_on),
    });

    let first = {
        let (blocker, record, stop) = (Arc::clone(&blocker), Arc::clone(&record), stop.clone());
        async move {
            let app = App::open(setup, &url, 1, &record).await;
            let jobs = app.work.slots(1).run_limit(3 * SECOND);
            let worker = app.store.worker("app", (blocker, app.clone()));
            let events = app.events.consumer(NAME).run_limit(3 * SECOND);
            let worker = match kind {
                Kind::BlocksInStep => worker.handle(jobs, async |run, _| {
                    let (blocker, app) = run.state.clone();
                    let body = async move |tx: &mut Tx<Postgres>| blocker.block(&app, tx).await;
                    run.step_tx("block", body).await
                }),
                Kind::BlocksInConsumerTx => worker.handle_tx(events, async |tx, event, _| {
                    let (blocker, app) = &event.state;
                    blocker.block(app, tx).await
                }),
                Kind::BlocksInConsumer => worker.handle(events, async |event, _| {
                    event.state.0.block_thread();
                    Ok(())
                }),
                Kind::BlocksBeforeItsFuture => {
                    worker.handle(events, |event: Received<(Arc<Blocker>, App)>, _| {
                        event.state.0.block_thread();
                        std::future::ready(Ok(()))
                    })
                }
                Kind::BlocksInSharedTx => {
                    worker.handle_tx(jobs.per_commit(50), async |tx, attempt, number| {
                        let (blocker, app) = &attempt.state;
                        if number == 1 {
                            blocker.block(app, tx).await
                        } else {
                            Ok(())
                        }
                    })
                }
                _ => worker.handle_tx(jobs, async |tx, attempt, _| {
                    let (blocker, app) = &attempt.state;
                    blocker.block(app, tx).await
                }),
            };
            worker.abort_after(SECOND).run(stop).await.unwrap();
        }
    };
    let thread = std::thread::spawn(|| runtime().block_on(first));
    within(TAKEOVER, blocker.has_blocked.cancelled()).await;
    let events = second.events.consumer(NAME);
    let worker = match kind {
        Kind::BlocksInConsumerTx => (second.worker())
            .handle_tx(events, async |tx, event, number| {
                event.state.book(tx, number).await
            }),
        Kind::BlocksInConsumer | Kind::BlocksBeforeItsFuture => (second.worker())
            .handle(events, async |event, number| {
                event.state.book_directly(number).await
            }),
        _ => in_tx(&second),
    };
    take_over(site, &record, worker).await;

    drop(unblock);
    stop.cancel();
    spawn_blocking(|| thread.join().unwrap()).await.unwrap();
    let mut effects = record.effects().await;
    effects.retain(|number| *number != 0);
    assert_eq!(effects, [1]);
}

async fn freeze_after_unlocking(site: &Site) {
    let (record, stop) = (Record::new(site), StopToken::new());
    let relay = Relay::stalling(site.port, record.observer.clone());
    let first = App::open(site.setup, &site.url(relay.port), 1, &record).await;
    let second = App::open(site.setup, &site.url(site.port), 2, &record).await;
    let worker = first.store.worker("app", (first.clone(), relay.clone()));
    let worker = worker.handle_tx(first.work.slots(1), async |tx, attempt, number| {
        let (app, relay) = &attempt.state;
        if number == 1 {
            app.book(tx, number).await?;
            relay.stall();
        } else {
            let unlock = "SELECT pg_advisory_unlock_all()";
            tx.connection().execute(unlock).await?;
        }
        Ok(())
    });
    first.work.each(&[0, 0, 1]).send().await.unwrap();
    let running = spawn_local(worker.run(stop.clone()));
    relay.stalled().await;
    take_over(site, &record, in_tx(&second)).await;

    relay.resume();
    stop.cancel();
    running.await.unwrap().unwrap();
    assert_eq!(record.effects().await, [1]);
}
