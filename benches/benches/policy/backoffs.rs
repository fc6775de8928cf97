//! Claiming a tenant's jobs while many others of that tenant are backing off.

use std::time::Instant;

use alkstore::{Policy, Result};
use alkstore_benches::table::{micros, print_header, print_row, quantile};
use alkstore_test_postgres::Database;
use futures::future::try_join_all;

use super::Fresh;

const BACKING_OFF: usize = 100_000;
const CLAIMS: usize = 900;

pub(super) async fn run(engine: &str) -> Result<()> {
    print_header(
        &format!("{engine}: median of {CLAIMS} single claims under free_group_on_retry, µs"),
        &["group_limit", "no backoffs", "100,000 backoffs"],
    );
    let policy = |limit| Policy::default().group_limit(limit).free_group_on_retry();
    let healthy = Fresh::new(engine, policy(500)).await?;
    let failing = Fresh::new(engine, policy(500))
        .await?
        .fill(1, BACKING_OFF)
        .await?;
    let mut left = BACKING_OFF;
    while left > 0 {
        let jobs = failing.queue.claim_batch("w", 500).await?;
        left -= jobs.len();
        try_join_all(jobs.into_iter().map(|job| job.retry("503", Some(3600)))).await?;
    }
    let tenants = [
        healthy.fill(1, 2 * CLAIMS).await?,
        failing.fill(1, 2 * CLAIMS).await?,
    ];
    for tenant in &tenants {
        // The set-up has been too quick for autovacuum.
        if let Some(database) = tenant.database.downcast_ref::<Database<'static>>() {
            database.sql("VACUUM ANALYZE");
        }
    }
    for limit in [1, 3] {
        let mut times = [Vec::new(), Vec::new()];
        for tenant in &tenants {
            tenant.queue.set_policy(policy(limit)).await?;
        }
        for _ in 0..CLAIMS {
            for (tenant, times) in tenants.iter().zip(&mut times) {
                let begun = Instant::now();
                let job = tenant.queue.claim_one("w").await?.expect("a job");
                times.push(begun.elapsed());
                job.ack().await?;
            }
        }
        let [healthy, failing] = times.map(|mut times| micros(quantile(&mut times, 0.5)));
        print_row(&[limit.to_string(), healthy, failing]);
    }
    Ok(())
}
