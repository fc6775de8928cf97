//! Workflows that differ only in how they store jobs, and in their last step. The `instructions`
//! benchmark runs them too.

use alkstore::worker::{Attempt, Failure};
use alkstore::{Engine, Tx, TypedQueue};

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Variant {
    /// Each job is sent by a `step_tx`, and the last step is a plain one.
    Sends,
    /// The same, but the last step is a pivot.
    SendsAndPivot,
    /// Each job is a compensation, which the pivot makes unnecessary.
    Compensations,
}

/// Stores this number of jobs for `undo`, each in its own step, and then runs an empty step.
pub(crate) async fn workflow<E: Engine, S: Send + Sync>(
    run: &Attempt<S>,
    undo: &TypedQueue<E, u32>,
    variant: Variant,
    jobs: u32,
) -> Result<(), Failure> {
    for n in 0..jobs {
        let name = n.to_string();
        if variant == Variant::Compensations {
            run.add_compensation(&name, undo.job(&n)).await?;
        } else {
            run.step_tx(&name, async |tx: &mut Tx<E>| {
                undo.job(&n).send_tx(tx).await?;
                Ok(())
            })
            .await?;
        }
    }
    if variant == Variant::Sends {
        run.step("last", async || Ok(())).await
    } else {
        run.point_of_no_return("last", async || Ok(())).await
    }
}
