//! The private memory of one process's Postgres backends, for a service that uses most features and runs about two
//! jobs a second. Requests arrive singly (`steady`) or eight at a time (`bursts`, and `small_pool` with a pool of 3).
//! The `quiet` workload measures a service that is almost idle instead.
//! All of them read `/proc`, so they need Linux.
//!
//! ```sh
//! cargo bench -p alkstore-benches --bench backend_memory -- bursts --minutes 30
//! ```
//!
//! Sessions are replaced after 25 to 30 minutes, so report the peak rather than the last row.

#[path = "backend_memory/quiet.rs"]
mod quiet;

use std::time::Duration;

use alkstore::worker::{Failure, Worker};
use alkstore::{
    BoxedEngine, BoxedStore, MINUTE, OnConflict, Policy, QueueOpts, SECOND, SignalName, StopToken,
    Store, TypedQueue,
};
use alkstore_benches::Arguments;
use alkstore_benches::table::{print_header, print_row};
use alkstore_postgres::PostgresOptions;
use alkstore_test_postgres::{PostgresServer, ServerOptions};
use futures::future::try_join_all;
use tokio::time::{Instant, interval, sleep};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const PAID: SignalName<u32> = SignalName::new("paid");
/// A request leads to one and a half jobs on average.
const REQUEST_INTERVAL: Duration = Duration::from_millis(750);
const WORK: Duration = Duration::from_millis(20);

fn queue(store: &BoxedStore, name: &str) -> Result<TypedQueue<BoxedEngine, u32>> {
    Ok(store.queue(name, QueueOpts::default())?.typed())
}

async fn worker(store: &BoxedStore) -> Result<Worker<BoxedEngine, ()>> {
    let queue = |name| queue(store, name);
    for (name, policy) in [
        ("grouped", Policy::default().group_limit(1)),
        ("limited", Policy::default().limit(2)),
        ("rated", Policy::default().rate(5, SECOND)),
        ("kept", Policy::default().keep_done(MINUTE)),
    ] {
        queue(name)?.set_policy(policy).await?;
    }
    queue("reports")?
        .job(&0)
        .cron("report", "* * * * *", "UTC")
        .await?;

    let mut worker = store.worker("shop", ()).schedules().sweep(MINUTE);
    for name in [
        "mail", "grouped", "limited", "rated", "kept", "unique", "members", "refunds", "reports",
    ] {
        worker = worker.handle(queue(name)?.slots(4), async |attempt, number| {
            sleep(WORK).await;
            if number % 10 == 1 && attempt.attempts == 1 {
                return Err(Failure::retry_after(SECOND, "try again"));
            }
            Ok(())
        });
    }
    for name in ["totals", "audit"] {
        let consumer = store.stream("payments")?.typed::<u32>().consumer(name);
        worker = worker.handle_tx(consumer, async |_, _, _| Ok(()));
    }
    let (mail, refunds) = (queue("mail")?, queue("refunds")?);
    Ok(worker
        .handle_tx(queue("summaries")?.slots(2), async |tx, attempt, _| {
            tx.ended_members_tx(attempt.id, 0, 100).await?;
            Ok(())
        })
        .handle(queue("checkouts")?.slots(4), async move |mut run, order| {
            run.step("charge", async || Ok(order)).await?;
            run.receive(PAID, MINUTE).await?;
            run.sleep("before the mail", SECOND).await?;
            run.step_tx("mail", async |tx| Ok(mail.job(&order).send_tx(tx).await?))
                .await?;
            Ok(())
        })
        .handle(queue("sagas")?.slots(4), async move |run, order| {
            run.add_compensation("refund", refunds.job(&order)).await?;
            if order % 3 == 0 {
                return Err(Failure::permanent("out of stock"));
            }
            run.point_of_no_return("ship", async || Ok(())).await
        })
        .handle_tx(queue("sagas")?.deaths(), async |_, _, _| Ok(())))
}

/// Uses one of the features, chosen at random.
async fn request(store: &BoxedStore, mut random: fastrand::Rng) -> Result<()> {
    let queue = |name| queue(store, name);
    let number = random.u32(..);
    let key = (number % 7).to_string();
    match random.usize(..10) {
        kind @ 0..3 => {
            queue(["limited", "rated", "sagas"][kind])?
                .job(&number)
                .send()
                .await?;
        }
        3 => {
            queue("grouped")?
                .each(&[number, 0])
                .group(&key)
                .send()
                .await?;
        }
        4 => {
            queue("unique")?
                .job(&number)
                .unique(&key, OnConflict::RunAgain)
                .send()
                .await?;
        }
        5 => {
            let (members, summaries) = (queue("members")?, queue("summaries")?);
            members
                .each(&[number, 0, 0])
                .then(summaries.job(&number))
                .send()
                .await?;
        }
        6 => {
            let checkouts = queue("checkouts")?;
            let id = checkouts.job(&number).send().await?;
            sleep(5 * WORK).await;
            checkouts.workflow(id).signal(PAID, &number).await?;
        }
        7 => {
            let kept = queue("kept")?;
            kept.wait(kept.job(&number).send().await?, SECOND).await?;
        }
        8 => {
            let mut tx = store.begin_tx().await?;
            queue("mail")?.job(&number).send_tx(&mut tx).await?;
            tx.notify_tx("prices", &()).await?;
            tx.commit().await?;
        }
        _ => {
            let payments = store.stream("payments")?.typed::<u32>();
            store
                .run_locked("books", MINUTE, async |_| {
                    payments.event(&number).send().await
                })
                .await?;
        }
    }
    Ok(())
}

/// Returns `None` if the backend has exited.
fn private_kilobytes(pid: &str) -> Option<u64> {
    let usage = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?;
    let private = usage.lines().filter(|line| line.starts_with("Private_"));
    private
        .map(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok())
        .sum()
}

fn report(server: &PostgresServer, database: &str, elapsed: Duration) {
    // Asking from another database keeps our own connection out of the figures.
    let select = |what| {
        server.sql(
            "postgres",
            &format!("SELECT {what} WHERE datname = '{database}'"),
        )
    };
    let pids = select(
        "pid FROM (SELECT * FROM pg_stat_activity WHERE backend_type = 'client backend') AS clients",
    );
    let sizes = Vec::from_iter(pids.lines().filter_map(private_kilobytes));
    print_row(&[
        (elapsed.as_secs() / 60).to_string(),
        sizes.len().to_string(),
        (sizes.iter().sum::<u64>() / 1024).to_string(),
        (sizes.iter().max().unwrap_or(&0) / 1024).to_string(),
        select("sessions FROM pg_stat_database"),
    ]);
}

async fn measure(workload: &str, duration: Duration) -> Result<()> {
    let at_once = if workload == "steady" { 1 } else { 8 };
    let options = match workload {
        "small_pool" => PostgresOptions::new().pool(3),
        _ => PostgresOptions::new(),
    };
    // Other servers keep their heap in huge pages, which inflates every backend.
    let server = PostgresServer::start(&ServerOptions::new().durable(true));
    let database = server.create_database();
    let store = Store::new(options.open(&database.url()).await?).boxed();
    let stop = StopToken::new();
    let running = tokio::spawn(worker(&store).await?.run(stop.clone()));

    let columns = [
        "minute",
        "backends",
        "private MiB",
        "largest",
        "connections opened",
    ];
    print_header(workload, &columns);
    let mut random = fastrand::Rng::with_seed(1);
    let mut ticks = interval(at_once * REQUEST_INTERVAL);
    let start = Instant::now();
    let mut next_report = Duration::ZERO;
    while next_report < duration {
        next_report = duration.min(next_report + MINUTE);
        while start.elapsed() < next_report {
            ticks.tick().await;
            try_join_all((0..at_once).map(|_| request(&store, random.fork()))).await?;
        }
        report(&server, database.name(), next_report);
    }
    stop.cancel();
    running.await??;
    store.close().await;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Arguments::from_command_line();
    let duration = arguments.duration(arguments.length.pick(WORK, 5 * SECOND, MINUTE));
    for workload in arguments.selected(&["steady", "bursts", "small_pool", "quiet"]) {
        match workload {
            "quiet" => quiet::run(&arguments).await?,
            _ => measure(workload, duration).await?,
        }
    }
    Ok(())
}
