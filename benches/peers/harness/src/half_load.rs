//! Durations of calls that come half as often as the library can take them.

use std::time::Duration;

use serde_json::json;

use crate::arguments::Measurement;
use crate::{Outcome, Peer, Result, Workload, drive};

/// Measures the greatest rate of an operation, and then its durations at half that rate, or at `--rate`.
pub(crate) async fn measure<P: Peer>(
    peer: &P,
    measurement: &Measurement,
    operation: Workload,
) -> Result<Outcome> {
    let measurement = Measurement {
        workload: operation,
        ..measurement.clone()
    };
    // This also serves as the warm-up for a fixed rate.
    let greatest = drive::measure(peer, &measurement, None).await?;
    let tasks = u32::try_from(measurement.tasks)?;
    let period = match measurement.rate {
        Some(rate) => Duration::from_secs(1) * tasks / rate,
        None => greatest.time * 2 * tasks / u32::try_from(greatest.operations)?,
    };
    let mut outcome = drive::measure(peer, &measurement, Some(period)).await?;
    outcome.calls.sort_unstable();
    let calls = std::mem::take(&mut outcome.calls);
    let millis = |per_mille| {
        let call: Option<&Duration> = calls.get(calls.len() * per_mille / 1000);
        json!(call.map(|call| call.as_secs_f64() * 1000.0))
    };
    Ok(outcome
        .with("median_ms", millis(500))
        .with("p99_ms", millis(990))
        .with("p999_ms", millis(999)))
}
