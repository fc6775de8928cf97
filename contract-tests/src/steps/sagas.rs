//! Compensations and points of no return.
//!
//! A handler is a script, so that a case can deploy another version of it.

mod backoffs;
mod children;
mod deletions;
mod guards;
mod neighbours;
mod outputs;
mod refusals;
mod repairs;
mod retention;
mod rollbacks;
mod settings;
mod shutdowns;
mod sparing;
mod strict;
mod timing;
mod too_late;
mod unfinished;

use alkstore::SagaState::{self, InDoubt, Owing, RolledBack};

use super::*;
use Call::*;
pub(super) use backoffs::*;
pub(super) use children::*;
pub(super) use deletions::*;
pub(super) use guards::*;
pub(super) use neighbours::*;
pub(super) use outputs::*;
pub(super) use refusals::*;
pub(super) use repairs::*;
pub(super) use retention::*;
pub(super) use rollbacks::*;
pub(super) use settings::*;
pub(super) use shutdowns::*;
pub(super) use sparing::*;
pub(super) use strict::*;
pub(super) use timing::*;
pub(super) use too_late::*;
pub(super) use unfinished::*;

/// Steps log their name when their body runs, and compensations log theirs when they run.
#[derive(Clone, Copy)]
enum Call {
    Owe(&'static str),
    Do(&'static str),
    Sleep(&'static str),
    /// Waits a day for the signal `paid`.
    Receive,
    /// Joins this many children for an hour, and carries on whatever their result.
    Join(i64),
    /// Joins one child that expires after a second.
    JoinExpiring,
    /// A `try_step` that keeps failing.
    Poll(StepRetry),
    Pivot(&'static str),
    /// A pivot named `ship` whose body fails.
    ShipmentTimesOut,
    ShipmentIsRefused,
    Fail,
    FailForGood,
    Continue,
}

type Script = &'static [Call];

const ORDER: Script = &[
    Owe("refund"),
    Do("charge"),
    Owe("release"),
    Do("reserve"),
    Sleep("wait"),
    Pivot("ship"),
];
const BEFORE_THE_WAIT: [&str; 2] = ["charge", "reserve"];
const UNDONE: [&str; 4] = ["charge", "reserve", "release", "refund"];
const SHIPPED: [&str; 3] = ["charge", "reserve", "ship"];

/// This compensation always fails.
const BROKEN: &str = "broken";

async fn play<E: Engine>(
    script: Script,
    mut run: Attempt<()>,
    log: Log,
    (undo, children): (TypedQueue<E, String>, TypedQueue<E, i64>),
) -> Result<(), Failure> {
    for call in script {
        match *call {
            Owe(name) => {
                run.add_compensation(name, undo.job(&name.to_owned()))
                    .await?
            }
            Do(name) => drop(log.step(&run, name).await?),
            Sleep(name) => run.sleep(name, DAY).await?,
            Receive => drop(run.receive(PAID, DAY).await?),
            Join(count) => drop(
                run.join("join", children.each(&Vec::from_iter(0..count)), HOUR)
                    .await?,
            ),
            JoinExpiring => {
                let child = children.each(&[0]).expires(SECOND);
                run.join("join", child, HOUR).await?;
            }
            Poll(retry) => {
                run.try_step("poll", retry, async || fail("not yet"))
                    .await??
            }
            Pivot(name) => drop(
                run.point_of_no_return(name, async || Ok(log.add(name)))
                    .await?,
            ),
            ShipmentTimesOut => {
                run.point_of_no_return("ship", async || fail("timed out"))
                    .await?
            }
            ShipmentIsRefused => {
                let refuse = async || fail("refused").map_err(Failure::permanent);
                // The rollback doesn't depend on the handler passing the error on.
                run.point_of_no_return("ship", refuse).await.ok();
            }
            Fail => fail("outage")?,
            FailForGood => fail("fraud").map_err(Failure::permanent)?,
            Continue => run.continue_with(&0).await?,
        }
    }
    Ok(())
}

impl<E: Engine> Runs<E> {
    fn undo(&self) -> TypedQueue<E, String> {
        self.store
            .queue("undo", QueueOpts::default())
            .unwrap()
            .typed()
    }

    /// Adds the handler for compensations. It has several slots, which must not reorder them.
    fn with_undo(&self, worker: Worker<E, ()>) -> Worker<E, ()> {
        let log = self.log.clone();
        worker.handle(self.undo().slots(4), async move |_, name: String| {
            log.add(&name);
            if name == BROKEN {
                fail("declined").map_err(Failure::permanent)
            } else {
                Ok(())
            }
        })
    }

    fn deploy(&self, script: Script) -> Worker<E, ()> {
        let queues = (self.undo(), self.children());
        self.with_undo(self.worker(move |run, _, log| play(script, run, log, queues)))
    }

    async fn play(&self, script: Script, time: Duration) -> Drained {
        self.drain(&self.deploy(script), time).await
    }

    /// Sends an order, and runs it as far as it gets at once.
    async fn start(&self, script: Script) -> i64 {
        self.log.0.lock().unwrap().clear();
        let id = self.send(0).await;
        self.play(script, NOW).await;
        id
    }

    /// Runs only the compensations, as after the workflow's handler has been removed.
    async fn compensate(&self, time: Duration) -> Vec<String> {
        self.drain(&self.with_undo(self.store.worker("w", ())), time)
            .await;
        self.log.all()
    }

    async fn state(&self, workflow: i64) -> (JobState, Option<SagaState>) {
        let job = self.current(workflow).await;
        (job.state, job.saga_state())
    }

    async fn is_gone(&self, workflow: i64) -> bool {
        self.queue.workflow(workflow).get().await.unwrap().is_none()
    }

    async fn assert_all_tidy(&self, h: &impl Harness) {
        for _ in 0..2 {
            assert!(self.undo().claim_one("w").await.unwrap().is_none());
            assert!(self.children().claim_one("w").await.unwrap().is_none());
        }
        self.assert_tidy(h).await;
    }
}
