//! One process of the application, and the handle that controls it.
//!
//! An instance keeps placing and handling orders until its stdin closes. Meanwhile it answers
//! requests, with a line of JSON in each direction. Any error in a client's call ends the process,
//! because an upgrade must not cause one.

use std::cell::Cell;
use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::atomic::Ordering;

use alkstore::{BoxedEngine, StopToken, Tx};
use futures::future::try_join_all;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Result;
use crate::shop::{Begun, EFFECTS_WRITTEN, Kind, Shop, wait_until};

/// Enough for a few orders of each kind.
const WORK: u64 = 12;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Waits until this instance's clients have finished [`WORK`] more orders, and its own handlers
    /// have written as many effects.
    Work,
    /// Begins an order of each kind, and returns them.
    Begin,
    /// Finishes the orders that another instance began.
    Finish(Vec<Begun>),
    /// Returns the schema's version and revision.
    Schema,
    /// Sends a job and an event in a transaction, and keeps it open.
    OpenTransaction,
    /// Commits that transaction.
    Commit,
}

pub(crate) struct Instance {
    process: Child,
    replies: Lines<BufReader<ChildStdout>>,
}

impl Instance {
    pub(crate) fn start(program: &Path, url: &str) -> Result<Self> {
        let mut process = Command::new(program)
            .args(["instance", url])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let replies = BufReader::new(process.stdout.take().ok_or("no stdout")?).lines();
        Ok(Self { process, replies })
    }

    /// Sends a request that returns nothing, and waits until it is done.
    pub(crate) fn tell(&mut self, request: &Request) -> Result {
        self.ask(request)
    }

    pub(crate) fn ask<T: DeserializeOwned>(&mut self, request: &Request) -> Result<T> {
        let stdin = self.process.stdin.as_mut().ok_or("no stdin")?;
        writeln!(stdin, "{}", serde_json::to_string(request)?)?;
        match self.replies.next() {
            Some(reply) => Ok(serde_json::from_str(&reply?)?),
            None => Err(format!("an instance exited during {request:?}").into()),
        }
    }

    pub(crate) fn stop(mut self) -> Result {
        // `wait` closes the process's stdin.
        let status = self.process.wait()?;
        assert!(status.success(), "an instance ended with {status}");
        Ok(())
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

pub(crate) async fn serve(url: &str) -> Result {
    let shop = Shop::open(url).await?;
    let stop = StopToken::new();
    let worker = tokio::spawn(shop.worker().run(stop.clone()));
    let (finished, is_stopping) = (Cell::new(0), Cell::new(false));
    let client = async |kind| -> Result {
        while !is_stopping.get() {
            shop.finish(&shop.begin(kind).await?).await?;
            finished.set(finished.get() + 1);
        }
        Ok(())
    };
    let (sender, mut lines) = tokio::sync::mpsc::unbounded_channel();
    std::thread::spawn(move || {
        std::io::stdin()
            .lines()
            .try_for_each(|line| sender.send(line))
    });
    let requests = async {
        let mut open_tx = None;
        while let Some(line) = lines.recv().await {
            let request = serde_json::from_str(&line?)?;
            let reply = answer(&shop, &finished, &mut open_tx, request).await?;
            println!("{reply}");
        }
        is_stopping.set(true);
        Ok(())
    };
    tokio::try_join!(try_join_all(Kind::ALL.map(&client)), requests)?;
    stop.cancel();
    // A retry in the other version could hide that a handler failed in this one.
    let summary = worker.await??;
    assert_eq!(summary.retried, 0, "{summary:?}");
    shop.store.close().await;
    Ok(())
}

async fn answer(
    shop: &Shop,
    finished: &Cell<u64>,
    open_tx: &mut Option<Tx<BoxedEngine>>,
    request: Request,
) -> Result<Value> {
    match request {
        Request::Begin => {
            let orders = try_join_all(Kind::ALL.map(|kind| shop.begin(kind))).await?;
            return Ok(json!(orders));
        }
        Request::Schema => {
            let facts = shop.store.stats().await?.facts;
            return Ok(json!([facts["schema_version"], facts["schema_revision"]]));
        }
        Request::OpenTransaction => *open_tx = Some(shop.begin_long_transaction().await?),
        Request::Commit => open_tx.take().ok_or("no transaction")?.commit().await?,
        Request::Finish(orders) => {
            try_join_all(orders.iter().map(|begun| shop.finish(begun))).await?;
        }
        Request::Work => {
            let written = || EFFECTS_WRITTEN.load(Ordering::Relaxed);
            let (orders, effects) = (finished.get() + WORK, written() + WORK);
            let has_worked = async || Ok(finished.get() >= orders && written() >= effects);
            wait_until("its share of the work", has_worked).await?;
        }
    }
    Ok(Value::Null)
}
