//! Compares the counted operations with the database.

use std::time::{Duration, Instant};

use crate::{Arguments, Kind, Library, Result, STEPS, Workload};

/// Maximum time until appended events can be read.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Fails unless each operation was committed exactly once.
pub(crate) async fn counts(
    library: &impl Library,
    arguments: &Arguments,
    operations: i64,
) -> Result<()> {
    let (workload, backlog) = (arguments.workload, i64::try_from(arguments.backlog)?);
    let rows = if workload.inserts_rows() {
        operations
    } else {
        0
    };
    let pending = match workload.kind() {
        Kind::Writes => operations,
        Kind::Jobs if workload == Workload::Workflow => {
            backlog - operations / i64::try_from(STEPS)?
        }
        Kind::Jobs | Kind::TxJobs | Kind::Events => backlog - operations,
        Kind::Reads => backlog,
        Kind::Latency => 0,
    };
    let expected = (rows, pending);
    let start = Instant::now();
    loop {
        let found = (
            library.count_rows().await?,
            library.count_pending(workload).await?,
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
