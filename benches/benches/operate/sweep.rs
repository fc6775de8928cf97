//! A sweep with nothing to do, beside a short and a long history.

use std::time::Instant;

use alkstore::QueueOpts;
use alkstore_benches::table::{print_header, print_row, quantile};
use alkstore_test_postgres::PostgresServer;

use crate::Result;
use crate::fixture::{Backlog, Fixture, QUEUE};

pub(crate) async fn compare(
    engine: &str,
    server: Option<&PostgresServer>,
    jobs: usize,
    rounds: usize,
) -> Result {
    let mut sizes = Vec::new();
    for jobs in [1000, jobs] {
        sizes.push((
            jobs,
            Fixture::new(server, Backlog::History, jobs).await?,
            Vec::new(),
        ));
    }
    for _ in 0..rounds {
        for (_, fixture, times) in &mut sizes {
            let queue = fixture.store.queue(QUEUE, QueueOpts::default())?;
            let started = Instant::now();
            assert_eq!(queue.sweep_expired().await?.purged, 0);
            times.push(started.elapsed());
        }
    }
    print_header(
        &format!("{engine}: an idle sweep"),
        &["kept jobs", "median"],
    );
    for (jobs, fixture, mut times) in sizes {
        print_row(&[
            jobs.to_string(),
            format!("{:.2?}", quantile(&mut times, 0.5)),
        ]);
        fixture.store.close().await;
    }
    Ok(())
}
