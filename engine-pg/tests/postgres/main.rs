//! The contract suite on Postgres, and tests of what only this engine has.
#![forbid(unsafe_code)]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "these are tests"
)]

mod batch;
mod bookmarks;
mod borrowing;
mod bouncer;
mod busy_commits;
mod callers_session;
mod cancel;
mod citus;
mod claim;
mod clients;
mod closed_pool;
mod commands;
mod cost;
#[cfg(unix)]
mod crash;
mod cron;
mod deaths;
mod drain;
mod fan_ins;
mod first_uses;
mod freeze;
mod group_heads;
mod hand_over;
mod handler_acks;
mod handlers_in_tx;
mod harness;
mod health;
mod hosts;
mod job_sessions;
mod listener;
mod lock;
mod lock_waits;
mod locked_batches;
#[path = "../../../contract-tests/src/support/logs.rs"]
mod logs;
mod lost_claims;
mod many_keys;
mod migration;
mod model;
mod nested_tx;
mod notify;
mod old_snapshot;
mod open;
mod per_commit;
#[cfg(unix)]
mod policy;
mod pooler;
mod process;
mod progress;
mod quiet;
mod quiet_claims;
mod read_only;
mod relay;
mod repairs;
mod replica_role;
mod replication;
mod rights;
mod round_trips;
mod runs;
mod runtimes;
mod schema;
mod server;
mod session_modes;
mod sessions;
mod setups;
mod sql_producers;
mod staged;
mod staged_crash;
mod staged_sessions;
mod stalled_schedules;
mod stream;
mod stress;
mod support;
mod tenant_role;
#[cfg(all(unix, feature = "tls"))]
mod tls;
mod triggers;
mod tx;
mod tx_guards;
mod tx_programs;
mod unique;
mod until_idle;
mod watermark;
mod worker;
mod workers_down;
mod workflow_races;

use alkstore_all_cases as _;
use alkstore_contract_tests::contract;
use harness::PostgresHarness;

contract! {
    postgres: PostgresHarness,
    static_dispatch: sample,
}
