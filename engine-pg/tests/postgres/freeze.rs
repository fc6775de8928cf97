//! An instance that freezes or loses its network must not hold up the others, and one that is only
//! slow must keep its transactions.
//!
//! Each trial has two instances of an application and a database of its own. The first instance
//! connects through a relay, which stalls all of its connections at a chosen point. The second
//! must then get on with the same key, group, queue or consumer. Trials mostly wait, so each test
//! runs many at once.

mod app;
mod direct;
mod handlers;
mod live;
mod long_lease;
mod scenarios;
mod search;
mod site;
mod trial;
mod unruly;

use site::Setup;

const WITHOUT_POOLER: &[Setup] = &[Setup::Url, Setup::Pool];

#[test]
fn work_goes_on_after_a_freeze_in_a_transaction() {
    direct::run(WITHOUT_POOLER);
}

#[test]
#[ignore = "needs pgbouncer"]
fn work_goes_on_after_a_freeze_in_a_transaction_behind_a_pooler() {
    direct::run(&[Setup::Pooler]);
}

#[test]
fn live_transactions_may_idle() {
    live::run(WITHOUT_POOLER);
}

#[test]
#[ignore = "needs pgbouncer"]
fn live_transactions_may_idle_behind_a_pooler() {
    live::run(&[Setup::Pooler]);
}

#[test]
fn a_long_lease_is_only_cut_short_for_others() {
    long_lease::run(&[Setup::Url]);
}

#[test]
#[ignore = "needs pgbouncer"]
fn a_long_lease_is_only_cut_short_for_others_behind_a_pooler() {
    long_lease::run(&[Setup::Pooler]);
}

#[test]
fn unruly_handlers_lose_their_transactions() {
    unruly::run(WITHOUT_POOLER);
}

#[test]
fn search_for_freezes_that_stop_work() {
    search::run(WITHOUT_POOLER);
}

#[test]
#[ignore = "needs pgbouncer"]
fn search_for_freezes_that_stop_work_behind_a_pooler() {
    search::run(&[Setup::Pooler]);
}
