//! A client process: a worker, and loops that bring in business.

use std::time::Duration;

use alkstore::StopToken;
use fastrand::Rng;
use futures::channel::mpsc::{self, UnboundedReceiver};
use futures::future::{FutureExt as _, LocalBoxFuture, join_all};
use futures::stream::{self, StreamExt as _};
use serde::{Deserialize, Serialize};

use crate::bank::{Bank, CHANNEL};
use crate::books::Kind;
use crate::disk::Syncs;
use crate::journal::Note;
use crate::lag::{self, Standby};
use crate::saga::Version;
use crate::{Arguments, Plant, Result, block_on, disk, handlers, load, operator, saga, teller};

/// Variable with the [`Config`] of a client, as JSON.
pub(crate) const VARIABLE: &str = "ALKSTORE_BANK_CLIENT";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Config {
    pub(crate) arguments: Arguments,
    pub(crate) target: String,
    /// Selects `Synchronous::Normal` on SQLite, instead of the default.
    pub(crate) uses_normal: bool,
    /// Seed of this process.
    pub(crate) seed: u64,
    /// This process's version of the saga.
    pub(crate) version: Version,
}

impl Config {
    pub(crate) fn has(&self, plant: Plant) -> bool {
        self.arguments.plant.contains(&plant)
    }
}

/// A line of a client's standard input.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Order {
    /// Lets this number of further writes to the disk succeed.
    AllowWrites(i64),
    SetSyncs(Syncs),
    /// Starts a few extra transfers and reads.
    Rush,
    Announce(Standby),
    /// Ends new business. The worker continues.
    Close,
}

/// Runs a client until it is killed or its standard input ends.
pub(crate) fn main(config: &str) -> Result {
    let config: Config = serde_json::from_str(config)?;
    // The library catches some panics, but none is expected here.
    std::panic::set_hook(Box::new(|panic| {
        eprintln!("a client {panic}");
        std::process::exit(2);
    }));
    disk::report_syncs();
    let closed = StopToken::new();
    let close = closed.clone();
    let (request_rush, rushes) = mpsc::unbounded();
    std::thread::spawn(move || {
        let orders = serde_json::Deserializer::from_reader(std::io::stdin()).into_iter();
        for order in orders.map_while(std::result::Result::ok) {
            match order {
                Order::AllowWrites(writes) => disk::allow_writes(writes),
                Order::SetSyncs(syncs) => disk::set_syncs(syncs),
                Order::Rush => request_rush.unbounded_send(()).unwrap_or_default(),
                Order::Announce(standby) => lag::announce(standby),
                Order::Close => close.cancel(),
            }
        }
        std::process::exit(0);
    });
    block_on(async {
        let bank = retry(async || Bank::open(&config, 0).await).await;
        let worker = handlers::worker(&bank, &closed)?.run(StopToken::new());
        tokio::select! {
            ended = worker => Err(format!("the worker ended: {ended:?}").into()),
            () = listen(&bank) => Err("the listener ended".into()),
            () = serve(&bank, &closed, rushes) => Ok(()),
        }
    })
}

async fn listen(bank: &Bank) {
    let mut wakes = retry(async || Ok(bank.store.listen(CHANNEL).await?)).await;
    while let Some(wake) = wakes.recv().await {
        if !wake.is_reconnect() {
            Note::Woken {
                process: std::process::id(),
            }
            .send();
        }
    }
}

async fn serve(bank: &Bank, closed: &StopToken, rushes: UnboundedReceiver<()>) {
    // A trim waits only for consumers that are listed.
    for (kind, consumers) in [(Kind::Transfer, 3), (Kind::Published, 1)] {
        let listed = async || Ok(bank.stream(kind)?.consumers("", 9).await?.len());
        while retry(listed).await < consumers {
            pause(50).await;
        }
    }
    let (mut rng, never) = (Rng::with_seed(bank.config.seed), StopToken::new());
    let pause_ms = bank.load.pause_ms;
    let mut every = |mean_ms, stop| Loop {
        bank,
        stop,
        mean_ms,
        rng: rng.fork(),
    };
    let transfers = (0..bank.load.tellers).map(|_| every(pause_ms, closed).run(teller::transfer));
    let transfers = join_all(transfers).map(drop).boxed_local();
    let business = join_all([
        transfers,
        rush(bank, closed, rushes).boxed_local(),
        every(250 + 2 * pause_ms, closed).run(async |bank, _| load::watch_backlog(bank).await),
        every(pause_ms * 16, closed).run(teller::payroll),
        every(pause_ms * 8, closed).run(saga::purchase),
        every(300 + pause_ms * 4, closed).run(operator::cancel),
        every(pause_ms * 8, closed).run(teller::request),
        every(pause_ms * 8, closed).run(teller::pay_once),
        every(1500, closed).run(teller::count_under_lock),
        every(10_000, closed).run(teller::batches),
        every(15_000, closed).run(teller::change_policy),
    ]);
    join_all([
        business.map(|_| Note::Closed.send()).boxed_local(),
        every(400, &never).run(async |bank, _| handlers::claim(bank, Kind::Limited).await),
        every(300, &never).run(async |bank, _| handlers::claim(bank, Kind::Rated).await),
        every(2000, &never).run(async |bank, _| handlers::requeue(bank).await),
        every(1000, &never).run(operator::repair),
    ])
    .await;
}

/// Makes a few concurrent transfers and reads for each request. Without them, a power cut would test
/// little, because each teller and consumer soon waits for a sync that doesn't end.
async fn rush(bank: &Bank, closed: &StopToken, requests: UnboundedReceiver<()>) {
    let transfer_and_read = async |delay_ms| {
        pause(delay_ms).await;
        let transfer = async { noted(teller::transfer_now(bank, &mut Rng::new()).await) };
        let read = async {
            // By then, some transfers have usually committed.
            pause(100).await;
            noted(handlers::read_transfers(bank).await)
        };
        tokio::join!(transfer, read);
    };
    let requests = requests.take_until(closed.cancelled());
    let delays = requests.flat_map(|()| stream::iter([20, 120]));
    delays.for_each_concurrent(None, transfer_and_read).await;
}

/// Repeats a step with random pauses.
struct Loop<'a> {
    bank: &'a Bank,
    stop: &'a StopToken,
    mean_ms: u64,
    rng: Rng,
}

impl<'a> Loop<'a> {
    fn run(mut self, step: impl AsyncFn(&Bank, &mut Rng) -> Result + 'a) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            while !self.stop.is_cancelled() {
                noted(step(self.bank, &mut self.rng).await);
                let pause = Duration::from_millis(self.rng.u64(..=2 * self.mean_ms));
                tokio::time::timeout(pause, self.stop.cancelled())
                    .await
                    .ok();
            }
        })
    }
}

pub(crate) async fn retry<T>(call: impl AsyncFn() -> Result<T>) -> T {
    loop {
        match noted(call().await) {
            Some(value) => return value,
            None => pause(200).await,
        }
    }
}

fn noted<T>(result: Result<T>) -> Option<T> {
    let note = |error| Note::CallFailed(format!("{error:#}").chars().take(200).collect()).send();
    result.map_err(note).ok()
}

pub(crate) async fn pause(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}
