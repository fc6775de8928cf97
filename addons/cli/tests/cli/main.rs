//! Tests of the command and its page, on both engines.
//!
//! A test has `postgres` in its name if and only if it needs a Postgres server.

// The tests start Postgres servers, which only works on Unix.
#![cfg(unix)]
#![forbid(unsafe_code)]
#![allow(
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails with a panic, in its helpers too"
)]

mod access;
mod activity;
mod advice;
mod bloat;
mod browser;
mod bulk_cancel;
mod checkouts;
mod commands;
mod copy;
mod debugging;
mod deleting;
mod durability;
mod failing_consumer;
mod files;
#[cfg(unix)]
mod findings;
mod health;
mod job_data;
mod limits;
mod locks;
mod many_names;
mod migrate;
mod migrate_timeout;
mod minimal_engine;
#[cfg(unix)]
mod nginx;
mod night;
mod outage_browser;
mod outage_pages;
mod outage_shop;
mod outages;
mod passwords;
mod policies;
mod postgres_urls;
mod produce;
mod repairs;
mod sagas;
#[cfg(unix)]
mod schemas;
mod search;
mod shared_slots;
mod site;
#[cfg(target_os = "linux")]
mod sizes;
mod stranded_events;
mod stuck_work;
mod support;
mod vacuum;
#[cfg(unix)]
mod why;
mod wording;
mod workflow;
mod wrong_names;

use alkstore_contract_tests::logs;
