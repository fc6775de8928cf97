//! Compares a workflow's 10th continuation with its 10,000th, in time and storage.
//!
//! Each of the two workflows has its own database. They advance alternately, so that changes in the
//! machine's speed affect both alike.

use std::time::{Duration, Instant};

use alkstore::worker::Summary;
use alkstore::{Open, StopToken};
use alkstore_benches::table::{print_header, print_row, quantile};
use alkstore_test_postgres::PostgresServer;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use super::{Fresh, Result, scaled};

const EARLY: usize = 10;
/// How many consecutive continuations are timed, because a single one is too noisy.
const SAMPLES: usize = 100;

pub(super) async fn compare<E: Open>(engine: &str, server: Option<&PostgresServer>) -> Result<()> {
    let (_, late) = scaled(1, 10_000);
    let mut old = Looping::<E>::start(server, late).await?;
    let mut young = Looping::<E>::start(server, EARLY).await?;
    let mut times = [Vec::new(), Vec::new()];
    for _ in 0..SAMPLES {
        times[0].push(young.advance().await?);
        times[1].push(old.advance().await?);
    }
    print_header(
        &format!("{engine}: {SAMPLES} continuations of one step each"),
        &[
            "",
            &format!("from the {EARLY}th"),
            &format!("from the {late}th"),
            "ratio",
        ],
    );
    for (name, share) in [("median, µs", 0.5), ("p90, µs", 0.9)] {
        print_pair(
            name,
            times
                .each_mut()
                .map(|times| quantile(times, share).as_secs_f64() * 1e6),
        );
    }
    // Storage comes last, because scanning a Postgres table prunes it and could improve the times.
    print_pair("rows afterwards", [young.rows()?, old.rows()?]);
    print_pair("tables and indexes, KiB", [young.kib()?, old.kib()?]);
    if let (Some(first), Some(second)) = (&young.fresh.database, &old.fresh.database) {
        first.sql("VACUUM");
        second.sql("VACUUM");
        print_pair("after `VACUUM`, KiB", [young.kib()?, old.kib()?]);
        // A plain vacuum keeps the space of old row versions for reuse. This leaves only live data.
        first.sql("VACUUM FULL");
        second.sql("VACUUM FULL");
        print_pair("after `VACUUM FULL`, KiB", [young.kib()?, old.kib()?]);
    }
    young.finish().await?;
    old.finish().await
}

fn print_pair(name: &str, [early, late]: [f64; 2]) {
    print_row(&[
        name.to_owned(),
        format!("{early:.0}"),
        format!("{late:.0}"),
        format!("{:.2}", late / early),
    ]);
}

/// A workflow that runs a step and then pauses until it is told to continue.
struct Looping<'s, E> {
    fresh: Fresh<'s, E>,
    /// Lets the paused handler continue. Dropping it finishes the workflow.
    resume: Option<oneshot::Sender<()>>,
    pauses: mpsc::UnboundedReceiver<oneshot::Sender<()>>,
    stop: StopToken,
    worker: JoinHandle<alkstore::Result<Summary>>,
}

impl<'s, E: Open> Looping<'s, E> {
    /// Runs a new workflow until just before its `nth` continuation.
    async fn start(server: Option<&'s PostgresServer>, nth: usize) -> Result<Self> {
        let fresh = Fresh::<E>::new(server).await?;
        let (paused, mut pauses) = mpsc::unbounded_channel();
        let worker = fresh.store.worker("w", ());
        let worker = worker.handle(fresh.queue.slots(1), async move |mut run, payload| {
            run.step("bill", async || Ok(7)).await?;
            let (resume, resumed) = oneshot::channel();
            paused.send(resume)?;
            match resumed.await {
                Ok(()) => run.continue_with(&payload).await,
                Err(_) => Ok(()),
            }
        });
        fresh.queue.job(&false).send().await?;
        let stop = StopToken::new();
        let worker = tokio::spawn(worker.run(stop.clone()));
        let resume = pauses.recv().await;
        let mut looping = Self {
            fresh,
            resume,
            pauses,
            stop,
            worker,
        };
        for _ in 1..nth {
            looping.advance().await?;
        }
        Ok(looping)
    }

    /// Times one cycle: the continuation, the next claim and the step.
    async fn advance(&mut self) -> Result<Duration> {
        let begun = Instant::now();
        self.resume
            .take()
            .ok_or("the worker has ended")?
            .send(())
            .ok();
        self.resume = self.pauses.recv().await;
        Ok(begun.elapsed())
    }

    fn rows(&self) -> Result<f64> {
        let tables = self.query(
            "SELECT group_concat(name) FROM sqlite_schema WHERE type = 'table'",
            "SELECT string_agg(relid::regclass::text, ',') FROM pg_stat_user_tables",
        )?;
        let mut rows = 0.0;
        for table in tables.split(',') {
            let count = format!("SELECT CAST(count(*) AS text) FROM {table}");
            rows += self.query(&count, &count)?.parse::<f64>()?;
        }
        Ok(rows)
    }

    fn kib(&self) -> Result<f64> {
        let bytes = self.query(
            "SELECT CAST(page_count * page_size AS text) FROM pragma_page_count, pragma_page_size",
            "SELECT sum(pg_total_relation_size(relid))::text FROM pg_stat_user_tables",
        )?;
        Ok(bytes.parse::<f64>()? / 1024.0)
    }

    /// Runs the query for this engine, which must return one text value.
    fn query(&self, sqlite: &str, postgres: &str) -> Result<String> {
        Ok(match &self.fresh.database {
            Some(database) => database.sql(postgres),
            None => rusqlite::Connection::open(&self.fresh.url)?
                .query_row(sqlite, [], |row| row.get(0))?,
        })
    }

    async fn finish(self) -> Result<()> {
        drop(self.resume);
        self.stop.cancel();
        let summary = self.worker.await??;
        assert_eq!((summary.done, summary.retried), (1, 0));
        self.fresh.store.close().await;
        Ok(())
    }
}
