//! A sweep that has nothing to do, beside groups that are waiting for a busy worker.
//!
//! ```sh
//! cargo bench -p alkstore-benches --bench policy -- sweeps
//! ```
//!
//! With an active worker, the groups should add at most 20 ms. Without one, no claim cleans up, so
//! the sweep examines them all.
//!
//! An optimized build without LTO, on two idle cores with Postgres 18:
//!
//! | | SQLite | Postgres |
//! |---|---:|---:|
//! | no groups | 0.1 ms | 1.7 ms |
//! | 60,000 groups and an active worker | 0.2 ms | 2.5 ms |
//! | 60,000 groups and no worker | 48 ms | 151 ms |

use std::time::Instant;

use alkstore::engine::{AttemptCounts, Operate as _};
use alkstore::{Policy, Result};
use alkstore_benches::table::{micros, print_header, print_row, quantile};

use super::Fresh;

const GROUPS: usize = 60_000;
const SWEEPS: usize = 21;

pub(super) async fn run(engine: &str) -> Result<()> {
    print_header(
        &format!("{engine}: median of {SWEEPS} idle sweeps, µs"),
        &["queue", "no groups", "60,000 waiting groups"],
    );
    let policy = Policy::default().group_limit(1);
    let backlog = Fresh::new(engine, policy).await?;
    let stores = [
        Fresh::new(engine, policy).await?,
        backlog.fill_interleaved(GROUPS, 1).await?,
    ];
    for name in ["no worker", "an active worker"] {
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..SWEEPS {
            for (fresh, times) in stores.iter().zip(&mut times) {
                let begun = Instant::now();
                assert_eq!(fresh.queue.sweep_expired().await?.purged, 0);
                times.push(begun.elapsed());
            }
        }
        let [none, many] = times.map(|mut times| micros(quantile(&mut times, 0.5)));
        print_row(&[name.to_owned(), none, many]);
        // This is what a worker records. A real one would shrink the backlog between the sweeps.
        for fresh in &stores {
            let counts = [("work", AttemptCounts::new(1, 0, 0))];
            fresh.store.engine().record_activity("w", &counts).await?;
        }
    }
    Ok(())
}
