//! Measures one case of alkstore, or without arguments compares all libraries.

#![forbid(unsafe_code)]

#[path = "../../../runner/src/cargo.rs"]
mod cargo;
mod compare;
#[path = "../../measure.rs"]
mod measure;

use alkstore::{Engine, QueueOpts, StopToken, Store};
use alkstore_postgres::PostgresOptions;
use alkstore_sqlite::Sqlite;
use measure::{Case, Result, STEPS, step};

const NAMES: [&str; STEPS as usize] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];

fn main() -> Result<()> {
    match std::env::args().nth(1).as_deref() {
        None => compare::run(3),
        Some("--quick") => compare::run(1),
        Some(_) => one_case(),
    }
}

#[tokio::main(worker_threads = 2)]
async fn one_case() -> Result<()> {
    let (_, case) = Case::from_command_line()?;
    if case.is_postgres() {
        let options = PostgresOptions::new().pool(case.connections);
        work(Store::new(options.open(&case.store).await?), &case).await
    } else {
        work(Store::<Sqlite>::open(&case.store).await?, &case).await
    }
}

async fn work<E: Engine>(store: Store<E>, case: &Case) -> Result<()> {
    let queue = store.queue("runs", QueueOpts::default())?.typed::<u64>();
    queue.each(&Vec::from_iter(0..case.runs)).send().await?;
    let source = queue.slots(case.slots.into());
    let worker = store.worker("w", ()).handle(source, async |run, _| {
        for name in NAMES {
            run.step(name, async || Ok(step())).await?;
        }
        Ok(())
    });
    tokio::spawn(worker.run(StopToken::new()));
    // A successful job is deleted.
    case.finish(async || {
        Ok(store.stats().await?.queues.iter().all(|jobs| {
            let (ready, delayed, processing) = (&jobs.ready, &jobs.delayed, &jobs.processing);
            [
                ready,
                delayed,
                processing,
                &jobs.lapsed,
                &jobs.waiting,
                &jobs.dead,
            ]
            .iter()
            .all(|count| count.at_least == 0)
        }))
    })
    .await
}
