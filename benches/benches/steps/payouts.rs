//! One workflow that pays accounts in chunks of eight. One account in eight is closed, so every
//! `all_of` has a failed step.
//!
//! ```sh
//! cargo bench -p alkstore-benches --bench steps -- payouts
//! ```
//!
//! The target is that ten times as many payouts take at most 12 times the CPU time.
//!
//! An optimized build without LTO, on two idle cores with Postgres 18:
//!
//! | | SQLite | Postgres |
//! |---|---:|---:|
//! | 500 payouts | 62 ms | 51 ms |
//! | 5,000 payouts | 513 ms | 499 ms |

use std::time::Duration;

use alkstore::Open;
use alkstore::worker::StepRetry;
use alkstore_benches::table::{print_header, print_row, quantile};
use alkstore_test_postgres::PostgresServer;

use super::{Fresh, Result, scaled};

const CHUNK: usize = 8;

pub(super) async fn compare<E: Open>(engine: &str, server: Option<&PostgresServer>) -> Result<()> {
    let (rounds, most) = scaled(5, 5000);
    let counts = [most / 10, most];
    let mut times = [Vec::new(), Vec::new()];
    for _ in 0..rounds {
        for (count, times) in counts.into_iter().zip(&mut times) {
            times.push(pay::<E>(server, count).await?);
        }
    }
    print_header(
        &format!("{engine}: payouts with failures, median CPU time of this process, ms"),
        &[&counts[0].to_string(), &counts[1].to_string(), "ratio"],
    );
    let [fewer, more] = times.map(|mut times| quantile(&mut times, 0.5).as_secs_f64() * 1e3);
    print_row(&[fewer, more, more / fewer].map(|figure| format!("{figure:.1}")));
    Ok(())
}

async fn pay<E: Open>(server: Option<&PostgresServer>, count: usize) -> Result<Duration> {
    let fresh = Fresh::<E>::new(server).await?;
    fresh.queue.job(&false).send().await?;
    let worker = fresh.store.worker("w", ());
    let worker = worker.handle(fresh.queue.slots(1), async move |run, _| {
        let (accounts, mut closed) = (Vec::from_iter(0..count), 0);
        for chunk in accounts.chunks(CHUNK) {
            let payouts = chunk.iter().copied().map(async |account| {
                let name = account.to_string();
                let pay = async || (account % CHUNK != 0).then_some(()).ok_or("closed".into());
                run.try_step(&name, StepRetry::attempts(1), pay).await
            });
            let results = run.all_of(CHUNK, payouts).await?;
            closed += results.iter().filter(|paid| paid.is_err()).count();
        }
        assert_eq!(closed, count.div_ceil(CHUNK));
        Ok(())
    });
    let before = cpu_time();
    assert_eq!(worker.drain_now().await?.done, 1);
    let time = cpu_time().saturating_sub(before);
    fresh.store.close().await;
    Ok(time)
}

#[allow(unsafe_code, reason = "the standard library has no CPU clock")]
fn cpu_time() -> Duration {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the pointer is to a live `timespec`.
    let status = unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) };
    assert_eq!(status, 0);
    Duration::from_secs(time.tv_sec.unsigned_abs())
        + Duration::from_nanos(time.tv_nsec.unsigned_abs())
}
