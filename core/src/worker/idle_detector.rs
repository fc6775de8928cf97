//! Detecting that a worker has run out of work, for `Worker::run_until_idle`.
//!
//! The worker's loops run as usual, each on its own task. One idle loop proves nothing, because a
//! handler in another may be about to give it work. So [`IdleDetector::settle`] asks in *rounds*. A
//! loop answers a round once it has nothing in progress, and a read that began in that round has
//! found nothing to do. It keeps working after it has answered.
//!
//! The worker is idle after two rounds in a row in which no work started. The first shows that no
//! handler is still running, so the reads of the second see everything that handlers have written.
//!
//! A loop is identified by its task, so it must call the detector from that task.

use std::future::pending;
use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::sync::watch;
use tokio::task;
use tokio::time::Instant;

use crate::error::{Error, Result};

/// How long a loop's calls may keep failing. This is enough for a reconnect or for a suspended
/// database to start, and short enough that runs from cron don't pile up during an outage.
const MAX_OUTAGE: Duration = Duration::from_secs(10);

const STILL_FAILING: &str = "the worker was stopped while its database calls were failing";

pub(crate) type Round = u64;

/// The default detector is disabled: it never asks for an answer, and ignores all reports.
#[derive(Default)]
pub(crate) struct IdleDetector(Option<watch::Sender<State>>);

#[derive(Default)]
struct State {
    round: Round,
    /// Whether any work has started since the previous round ended.
    has_worked: bool,
    /// The latest round that each loop has answered.
    answers: FxHashMap<task::Id, Round>,
    /// The loops whose calls are failing, with the time of the first failure and the latest error.
    failing: FxHashMap<task::Id, (Instant, String)>,
    /// The error that made the worker give up.
    error: Option<Error>,
}

impl State {
    fn awaits(&self, task: task::Id) -> bool {
        self.answers
            .get(&task)
            .is_none_or(|round| *round < self.round)
    }

    fn count_answers(&self) -> usize {
        self.answers
            .values()
            .filter(|round| **round >= self.round)
            .count()
    }
}

impl IdleDetector {
    pub(super) fn enabled() -> Self {
        Self(Some(watch::Sender::new(State::default())))
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the current round, if the calling loop has yet to answer it.
    pub(crate) fn unanswered(&self) -> Option<Round> {
        let state = self.0.as_ref()?.borrow();
        state.awaits(task::id()).then_some(state.round)
    }

    /// Waits for a round that the calling loop has yet to answer. Cancel safe.
    pub(crate) async fn asked(&self) -> Round {
        if let Some(sender) = &self.0 {
            let task = task::id();
            let mut receiver = sender.subscribe();
            let round = receiver
                .wait_for(|state| state.awaits(task))
                .await
                .map(|state| state.round);
            if let Ok(round) = round {
                return round;
            }
        }
        pending().await
    }

    /// Reports that the calling loop found nothing to do in `round`.
    pub(crate) fn answer(&self, round: Round) {
        self.note_success();
        if let Some(sender) = &self.0 {
            sender.send_modify(|state| {
                state.answers.insert(task::id(), round);
            });
        }
    }

    /// Answers all future rounds, because the calling loop has ended.
    pub(crate) fn leave(&self) {
        self.answer(Round::MAX);
    }

    /// Reports work. A loop must call this before it next answers.
    pub(crate) fn note_work(&self) {
        self.update(|state| state.has_worked = true);
    }

    /// Ends the calling loop's series of failures.
    pub(crate) fn note_success(&self) {
        self.update(|state| state.failing.remove(&task::id()));
    }

    /// Records a failed call, and returns whether the worker should give up.
    pub(super) fn note_failure(&self, error: &Error) -> bool {
        let failing_for = self.update(|state| {
            let task = task::id();
            // Ask the loop again. Its answer then shows that it has recovered, even if it has no work.
            state.answers.remove(&task);
            let new = || (Instant::now(), String::new());
            let (since, latest) = state.failing.entry(task).or_insert_with(new);
            *latest = format!("{error:#}");
            since.elapsed()
        });
        failing_for.is_some_and(|time| time >= MAX_OUTAGE)
    }

    pub(super) fn give_up(&self, error: Error) {
        self.update(|state| {
            state.error.get_or_insert(error);
        });
    }

    /// Returns the first error that was passed to [`IdleDetector::give_up`], or else that of a loop
    /// which is still failing.
    pub(super) fn take_result(&self) -> Result<()> {
        let take = |state: &mut State| {
            let failing = state.failing.values().next();
            let failing = failing.map(|(_, error)| Error::transient(STILL_FAILING, error.clone()));
            state.error.take().or(failing)
        };
        self.update(take).flatten().map_or(Ok(()), Err)
    }

    /// Waits until the worker, which has this many loops, is idle.
    pub(super) async fn settle(&self, loops: usize) {
        let Some(sender) = &self.0 else { return };
        let mut receiver = sender.subscribe();
        let mut quiet_rounds = 0;
        while quiet_rounds < 2 {
            sender.send_modify(|state| state.round += 1);
            receiver
                .wait_for(|state| state.count_answers() >= loops)
                .await
                .ok();
            quiet_rounds = if self.take_has_worked() {
                0
            } else {
                quiet_rounds + 1
            };
        }
    }

    pub(super) fn take_has_worked(&self) -> bool {
        self.update(|state| std::mem::take(&mut state.has_worked)) == Some(true)
    }

    /// Changes the state without waking any task.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> Option<T> {
        let mut result = None;
        self.0.as_ref()?.send_if_modified(|state| {
            result = Some(change(state));
            false
        });
        result
    }
}
