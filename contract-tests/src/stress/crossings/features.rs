//! The features from which a round draws.

mod backlog;
mod by_key;
mod cancels;
mod consumers;
mod deaths;
mod fan_ins;
mod group_rates;
mod groups;
mod hot_key;
mod keys;
mod lapses;
mod open_tx;
mod options;
mod policies;
mod reminders;
mod restarts;
mod rows;
mod sagas;
mod workflows;

use fastrand::Rng;

use super::feature::Feature;
use super::round::Database;
use crate::Extension;

/// Draws the features of a round. Their hooks run in this order.
pub(super) fn draw(rng: &mut Rng, database: &dyn Database) -> Vec<Box<dyn Feature>> {
    let chance_with = |extension, chance| if database.has(extension) { chance } else { 0 };
    let backlog_chance = chance_with(Extension::Runs, 35);
    let saga_chance = chance_with(Extension::Runs, 50);
    // Each with its chance in percent.
    let all: Vec<(u8, Box<dyn Feature>)> = vec![
        (70, Box::new(keys::Keys::draw(rng))),
        (60, Box::new(groups::Groups::draw(rng))),
        (50, Box::new(options::Delays)),
        (30, Box::new(options::Priorities)),
        (30, Box::new(options::Expiry)),
        (50, Box::new(options::Sql)),
        (50, Box::new(options::Retries)),
        (40, Box::new(options::Debounces)),
        (25, Box::new(lapses::Lapses)),
        (50, Box::new(cancels::Cancels)),
        (40, Box::new(rows::Rows::draw(rng))),
        (100, Box::new(deaths::Deaths::draw(rng))),
        (40, Box::new(policies::Policies::draw(rng))),
        (30, Box::new(reminders::Reminders)),
        (30, Box::new(hot_key::HotKey::draw(rng))),
        (30, Box::new(open_tx::OpenTx::draw(rng))),
        (50, Box::new(restarts::Restarts::draw(rng))),
        (30, Box::new(consumers::Plain::draw(rng))),
        (30, Box::new(consumers::Skipping::default())),
        (30, Box::new(by_key::ByKey::draw(rng))),
        (50, Box::new(consumers::Trims)),
        (50, Box::new(fan_ins::FanIns::default())),
        (35, Box::new(group_rates::GroupRates::draw(rng))),
        (50, Box::new(workflows::Runs::draw(rng))),
        (backlog_chance, Box::new(backlog::Backlog::draw(rng))),
        (saga_chance, Box::new(sagas::Sagas::draw(rng))),
    ];
    let drawn = all
        .into_iter()
        .filter(|(chance, _)| rng.u8(..100) < *chance);
    drawn.map(|(_, feature)| feature).collect()
}

/// The imports of a feature.
mod prelude {
    pub(super) use std::sync::Arc;
    pub(super) use std::time::Duration;

    pub(super) use alkstore::worker::{Attempt, Done, Failure, Outcome};
    pub(super) use alkstore::{
        BoxedEngine, BoxedStore, Job, JobState, OnConflict, Policy, QueueOpts, Result, StopToken,
        Tx,
    };
    pub(super) use fastrand::Rng;

    pub(super) use super::super::attempts::{PLANNED, check_last_error, most_at_once};
    pub(super) use super::super::events::{self, STREAM};
    pub(super) use super::super::feature::{Feature, Plan, RoundWorker, Task};
    pub(super) use super::super::request::{Call, Commit, NewJob, Request, TxAction};
    pub(super) use super::super::round::Round;
    pub(super) use super::super::work::{History, QUEUE};

    pub(super) const RULES: [OnConflict; 3] =
        [OnConflict::Keep, OnConflict::Replace, OnConflict::RunAgain];
    pub(super) const GROUPS: [&str; 2] = ["a", "b"];

    pub(super) fn pick<T: Copy>(rng: &mut Rng, values: &[T]) -> T {
        values[rng.usize(..values.len())]
    }

    pub(super) fn one_in(rng: &mut Rng, times: u8) -> bool {
        rng.u8(..times) == 0
    }
}
