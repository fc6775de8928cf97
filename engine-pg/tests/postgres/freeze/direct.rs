//! Freezes at the points that are known to hold locks which other instances need.

use std::fmt;
use std::time::Duration;

use sqlx::Executor as _;

use super::app::{App, Result};
use super::handlers::in_tx;
use super::scenarios::{self, JOBS, NOTHING, Scenario, call, step, worker};
use super::site::{Setup, Site, run_all};
use super::trial::{self, Outcome, TAKEOVER};
use crate::relay::Stall;

/// A job with a short lease loses its locks after about ten seconds. The rest is for slow machines.
const SHORT_LEASE: Duration = Duration::from_secs(20);

const JOBS_TABLE: &[&str] = &["alkstore.jobs"];

struct Case {
    scenario: Scenario,
    stall: Stall,
    within: Duration,
    setup: Setup,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}/{} at {:?}",
            self.scenario.name, self.setup, self.stall
        )
    }
}

#[rustfmt::skip]
fn cases() -> [(Scenario, Stall, Duration); 12] {
    let named = |name| scenarios::all().into_iter().find(|one| one.name == name).unwrap();
    let one_row = worker("handlers_on_one_row", in_tx, JOBS).expect(&[1, 2, 3, 4]);
    let large_claim = call("large_claim", step!(|app| large_jobs(app)), step!(|app| app.work.claim_batch("app", 9)));
    [
        (named("consumer_tx"), Stall::Updating(1), TAKEOVER),
        (named("handle_tx"), Stall::Updating(1), SHORT_LEASE),
        // The ack of a unique job is a statement of its own.
        (named("handle_tx_unique"), Stall::BeforeCommit(&["totals", "alkstore.jobs"]), SHORT_LEASE),
        (named("handle_tx_group"), Stall::BeforeCommit(&["totals"]), SHORT_LEASE),
        (one_row, Stall::Updating(4), SHORT_LEASE),
        (named("cancel_unique"), Stall::BeforeCommit(JOBS_TABLE), TAKEOVER),
        (named("requeue"), Stall::BeforeCommit(JOBS_TABLE), TAKEOVER),
        (named("rewind"), Stall::BeforeCommit(&["alkstore.offsets"]), TAKEOVER),
        (named("by_key"), Stall::BeforeCommit(&["alkstore.offsets", "alkstore.jobs"]), TAKEOVER),
        (large_claim.then(NOTHING).expect(&[1]), Stall::LargeRow, TAKEOVER),
        // In these, the second instance is blocked before its first claim or handler.
        (named("save_offset"), Stall::Execute(1), TAKEOVER),
        (named("by_key"), Stall::Execute(1), TAKEOVER),
    ]
}

/// Sends job 1 to a queue with a limit, followed by more data than a socket can buffer (4 MiB on
/// Linux). The handler rejects the large payloads at their first byte, which saves parsing them.
async fn large_jobs(app: &App) -> Result {
    app.order_groups(|policy| policy.limit(20)).await?;
    app.work.job(&1).send().await?;
    let send = "SELECT alkstore.enqueue('work', '[' || repeat(' ', 800000) || ']', visibility_timeout_s => 2)
        FROM generate_series(1, 8)";
    app.record.observer.execute(send).await?;
    Ok(())
}

pub(super) fn run(setups: &[Setup]) {
    let cases = setups.iter().flat_map(|&setup| {
        cases().map(|(scenario, stall, within)| Case {
            scenario,
            stall,
            within,
            setup,
        })
    });
    run_all(cases.collect(), |case| {
        let outcome = Site::run(case.setup, async |site| {
            trial::run(site, &case.scenario, case.stall, case.within).await
        });
        match outcome? {
            Outcome::Recovered { open, after } if !open.is_empty() => {
                Ok(format!("went on after {after:.1?}; {open}"))
            }
            Outcome::Recovered { .. } => Err("no transaction was open at the stall".to_owned()),
            Outcome::NotStalled(_) => Err("the instance never reached that point".to_owned()),
        }
    });
}
