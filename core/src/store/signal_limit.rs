//! The limit on a workflow's unconsumed signals.
//!
//! Counting them takes linear time, so only a sample of the sends does. Once a workflow is found
//! to be full, each of its sends counts, until it has caught up.

use std::collections::BTreeSet;
use std::sync::Mutex;

use crate::engine::{Engine, Scope, locked};
use crate::error::{Result, refused};

const MAX_SIGNALS: u64 = 100_000;
const SENDS_PER_COUNT: u32 = 1000;

/// The workflows that were full when they were last counted.
#[derive(Debug, Default)]
pub(crate) struct SignalLimit(Mutex<BTreeSet<i64>>);

impl SignalLimit {
    pub(crate) async fn check<E: Engine>(
        &self,
        engine: &E,
        scope: Scope<'_, E::Conn>,
        run_id: i64,
    ) -> Result<()> {
        if fastrand::u32(..SENDS_PER_COUNT) != 0 && !locked(&self.0).contains(&run_id) {
            return Ok(());
        }
        let signals = engine
            .count_signals(scope, &[run_id])
            .await?
            .pop()
            .unwrap_or(0);
        if signals < MAX_SIGNALS {
            locked(&self.0).remove(&run_id);
            return Ok(());
        }
        locked(&self.0).insert(run_id);
        let reason = "it has 100,000 signals that it hasn't received, so it takes no more";
        Err(refused("workflow", run_id, reason))
    }
}
