//! Transactions of several steps.

use std::mem;
use std::sync::{Arc, Mutex};

use alkstore::{Result, Tx};
use proptest::collection::vec;
use proptest::prelude::*;

use super::engine::{EngineUnderTest, Known};
use super::observation::Observation;
use super::step::{Stepper, TxCall, step};
use crate::Harness;

/// The beginning and the end of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Frame {
    Commit,
    Rollback,
    Drop,
    /// The application begins the transaction, and commits it or not.
    Joined(bool),
}

/// A transaction. If one of its business writes fails, it is rolled back at once.
#[derive(Debug, Clone)]
pub(super) struct TxOperation {
    frame: Frame,
    steps: Vec<TxCall>,
}

pub(super) fn operation() -> impl Strategy<Value = TxOperation> {
    let frame = prop_oneof![
        3 => Just(Frame::Commit),
        1 => Just(Frame::Rollback),
        1 => Just(Frame::Drop),
        2 => Just(Frame::Joined(true)),
        1 => Just(Frame::Joined(false)),
    ];
    (frame, vec(step(), 0..=7)).prop_map(|(frame, steps)| TxOperation { frame, steps })
}

impl<H: Harness> EngineUnderTest<'_, H> {
    pub(super) async fn tx(
        &mut self,
        store: usize,
        operation: &TxOperation,
    ) -> Result<Observation> {
        let before = self.known.jobs.len();
        let outside = self.stores[1 - store].clone();
        let ended = match operation.frame {
            Frame::Joined(commit) => self.join(store, operation, commit).await,
            frame => {
                let mut tx = self.stores[store].begin_tx().await?;
                let mut stepper = Stepper::<H>::new(mem::take(&mut self.known), outside);
                let whole = stepper.run(&mut tx, &operation.steps, Some(self.h)).await;
                let observed;
                (self.known, observed) = stepper.end();
                // A refused ack would make the commit fail, which would hide the steps' results.
                let is_refused = std::iter::zip(&operation.steps, &observed)
                    .any(|step| matches!(step, (TxCall::Ack(_), Observation::Flag(false))));
                let commit = whole && !is_refused && frame == Frame::Commit;
                let ended = end(tx, commit, frame).await;
                ended.map(|()| (observed, commit))
            }
        };
        let known = matches!(ended, Ok((_, true)));
        if !known {
            // The ids of these jobs may be given again.
            self.known.jobs.truncate(before);
        }
        ended.map(|(observed, _)| Observation::All(observed))
    }

    /// Runs the steps in a transaction of the application. Returns their results, and `true` if it
    /// has committed.
    async fn join(
        &mut self,
        store: usize,
        operation: &TxOperation,
        commit: bool,
    ) -> Result<(Vec<Observation>, bool)> {
        let joining = self.stores[store].clone();
        let (steps, outside) = (operation.steps.clone(), self.stores[1 - store].clone());
        let mut stepper = Stepper::<H>::new(mem::take(&mut self.known), outside);
        // The future of the body can borrow only the connection.
        let report = Arc::new(Mutex::new(
            None::<(Known<H::Engine>, Vec<Observation>, bool)>,
        ));
        let slot = Arc::clone(&report);
        let ran = self.h.with_application_tx(
            commit,
            Box::new(move |connection| {
                Box::pin(async move {
                    let mut tx = joining.join_tx(connection);
                    let whole = stepper.run(&mut tx, &steps, None).await;
                    let (known, observed) = stepper.end();
                    slot.lock().unwrap().replace((known, observed, whole));
                    let broken = || alkstore::Error::database("a business write", "it failed");
                    if whole { Ok(()) } else { Err(broken()) }
                })
            }),
        );
        let ran = ran.await;
        let Some((known, observed, whole)) = report.lock().unwrap().take() else {
            panic!("the application's transaction did not begin: {ran:?}");
        };
        self.known = known;
        if whole {
            ran?;
        }
        Ok((observed, whole && commit))
    }
}

async fn end<E: alkstore::Engine>(tx: Tx<E>, commit: bool, frame: Frame) -> Result<()> {
    if commit {
        tx.commit().await
    } else if frame == Frame::Drop {
        drop(tx);
        Ok(())
    } else {
        tx.rollback().await
    }
}
