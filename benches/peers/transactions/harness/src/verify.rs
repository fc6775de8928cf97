//! Compares the counted operations with the database.

use std::time::{Duration, Instant};

use crate::{Arguments, Kind, Library, Result};

/// Maximum time until appended events can be read.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Fails unless each operation was committed exactly once.
pub(crate) async fn counts(
    library: &impl Library,
    arguments: &Arguments,
    operations: i64,
) -> Result<()> {
    let left = i64::try_from(arguments.backlog)? - operations;
    let expected = match arguments.workload.kind() {
        Kind::Writes => (operations, operations),
        Kind::Jobs => (0, left),
        Kind::TxJobs | Kind::Events => (operations, left),
        Kind::Latency => (operations, 0),
    };
    let start = Instant::now();
    loop {
        let found = (
            library.count_rows().await?,
            library.count_pending(arguments.workload).await?,
        );
        if found == expected {
            return Ok(());
        }
        if start.elapsed() > TIMEOUT {
            return Err(format!("rows and pending items are {found:?}, not {expected:?}").into());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
