//! Counting the instructions that the application's process executes, with a static and a boxed store.
//!
//! This program starts itself under callgrind, twice for each count. The second run makes more
//! calls, so the difference leaves out the cost of opening the store.

use std::path::Path;
use std::process::Command;

use alkstore::{Engine, QueueOpts, Store};
use alkstore_benches::PAYLOAD;
use alkstore_benches::table::{print_header, print_row};
use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;
use alkstore_test_postgres::PostgresServer;
use clap::{Args, ValueEnum};

use crate::Result;

/// Jobs or events in each call.
const BATCH: u8 = 100;
/// The number of calls in the shorter and the longer run.
const CALLS: [u32; 2] = [20, 120];

#[derive(Clone, Copy, ValueEnum)]
enum Operation {
    ClaimBatchAndAck,
    ReadSince,
}

/// What the process under callgrind does.
#[derive(Args)]
pub(crate) struct Calls {
    operation: Operation,
    url: String,
    count: u32,
    #[arg(long)]
    boxed: bool,
}

impl Calls {
    pub(crate) async fn make(&self) -> Result {
        if self.url.starts_with("postgres") {
            self.dispatch(Store::<Postgres>::open(&self.url).await?)
                .await
        } else {
            self.dispatch(Store::<Sqlite>::open(&self.url).await?).await
        }
    }

    async fn dispatch<E: Engine>(&self, store: Store<E>) -> Result {
        if self.boxed {
            self.make_on(store.boxed()).await
        } else {
            self.make_on(store).await
        }
    }

    async fn make_on<E: Engine>(&self, store: Store<E>) -> Result {
        let queue = store.queue("work", QueueOpts::default())?;
        let stream = store.stream("events")?;
        for _ in 0..self.count {
            let items = match self.operation {
                Operation::ClaimBatchAndAck => {
                    let jobs = queue.claim_batch("bench", BATCH.into()).await?;
                    queue.ack_batch(&jobs).await?
                }
                Operation::ReadSince => stream.read_since(0, BATCH.into()).await?.len(),
            };
            assert_eq!(items, usize::from(BATCH));
        }
        store.close().await;
        Ok(())
    }
}

pub(crate) async fn measure() -> Result {
    print_header(
        "The application's instructions per job or event, in batches of 100",
        &["operation", "static", "boxed", "boxed ÷ static"],
    );
    for engine in ["sqlite", "postgres"] {
        for operation in Operation::value_variants() {
            let operation = operation.to_possible_value().unwrap_or_default();
            let operation = operation.get_name();
            let plain = per_item(engine, &[operation]).await?;
            let boxed = per_item(engine, &["--boxed", operation]).await?;
            print_row(&[
                format!("{engine}, {operation}"),
                format!("{plain:.0}"),
                format!("{boxed:.0}"),
                format!("{:.3}", boxed / plain),
            ]);
        }
    }
    Ok(())
}

/// Sends a page of events, and twice as many jobs as the longer run claims.
async fn fill<E: Engine>(store: Store<E>) -> Result {
    let payloads = vec![PAYLOAD.to_owned(); BATCH.into()];
    let queue = store.queue("work", QueueOpts::default())?.typed();
    for _ in 0..2 * CALLS[1] {
        queue.each(&payloads).send().await?;
    }
    let stream = store.stream("events")?.typed();
    stream.each(&payloads).send().await?;
    store.close().await;
    Ok(())
}

/// Makes the shorter and the longer run, each on a new database.
async fn per_item(engine: &str, arguments: &[&str]) -> Result<f64> {
    let mut totals = Vec::new();
    for calls in CALLS {
        let folder = tempfile::tempdir()?;
        let (url, _database) = if engine == "sqlite" {
            let file = folder
                .path()
                .join("bench.db")
                .to_string_lossy()
                .into_owned();
            fill(Store::<Sqlite>::open(&file).await?).await?;
            (file, None)
        } else {
            let database = PostgresServer::shared().create_database();
            fill(Store::<Postgres>::open(&database.url()).await?).await?;
            (database.url(), Some(database))
        };
        let call = [&["calls"], arguments, &[&url]].concat();
        totals.push(instructions(folder.path(), &call, calls)?);
    }
    Ok((totals[1] - totals[0]) / f64::from((CALLS[1] - CALLS[0]) * u32::from(BATCH)))
}

fn instructions(folder: &Path, call: &[&str], calls: u32) -> Result<f64> {
    let profile = folder.join("callgrind.out");
    let status = Command::new("valgrind")
        .args(["--quiet", "--tool=callgrind", "--vgdb=no"])
        .arg(format!("--callgrind-out-file={}", profile.display()))
        .arg(std::env::current_exe()?)
        .args(call)
        .arg(calls.to_string())
        .status()?;
    if !status.success() {
        return Err(format!("{call:?} failed under callgrind: {status}").into());
    }
    let text = std::fs::read_to_string(profile)?;
    let (_, total) = text
        .rsplit_once("\ntotals: ")
        .ok_or("callgrind wrote no total")?;
    Ok(total.trim().parse()?)
}
