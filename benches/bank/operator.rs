//! An operator who cancels, deletes, requeues, restarts and purges [sagas](crate::saga) at random.
//!
//! The operator never purges a workflow that is in doubt, because that can refund a shipped purchase.

use alkstore::{CancelOutcome, Job, JobState, SagaState};
use fastrand::Rng;
use serde::{Deserialize, Serialize};

use crate::Result;
use crate::bank::Bank;
use crate::books::{Entry, Kind};
use crate::journal::Note;
use crate::saga::is_disputed;

/// Jobs that the operator looks at in each state.
const PAGE: usize = 50;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Action {
    RequestCancel,
    Delete,
    Requeue,
    Restart,
    Purge,
}

/// Cancels or deletes one live, disputed purchase.
pub(crate) async fn cancel(bank: &Bank, rng: &mut Rng) -> Result {
    let mut candidates = Vec::new();
    for state in [JobState::Pending, JobState::Processing] {
        for job in list(bank, state).await? {
            // Otherwise most would end before their first step.
            let is_interesting = job.run_id.is_some() || rng.u8(..8) == 0;
            if is_interesting && is_disputed(&job.payload_as::<Entry>()?) {
                candidates.push(job);
            }
        }
    }
    let action = [Action::RequestCancel, Action::Delete][rng.usize(..2)];
    match rng.choice(candidates) {
        Some(job) => act(bank, rng, &job, action).await,
        None => Ok(()),
    }
}

/// Tries one action on each dead purchase. A purchase that stays dead gets another next time.
pub(crate) async fn repair(bank: &Bank, rng: &mut Rng) -> Result {
    for job in list(bank, JobState::Dead).await? {
        let (disputed, state) = (is_disputed(&job.payload_as::<Entry>()?), job.saga_state());
        // The listed state is safe to rely on: a dead job can't begin its pivot, and a requeue changes its id.
        let may_purge = match state {
            Some(SagaState::RolledBack) => true,
            Some(SagaState::InDoubt) => false,
            _ => disputed,
        };
        let action = match rng.u8(..6) {
            0 if disputed => Action::RequestCancel,
            1 | 2 if may_purge => Action::Purge,
            3 | 4 => Action::Restart,
            _ => Action::Requeue,
        };
        act(bank, rng, &job, action).await?;
    }
    Ok(())
}

async fn list(bank: &Bank, state: JobState) -> Result<Vec<Job>> {
    let purchases = bank.queue(Kind::Purchase)?;
    Ok(purchases.jobs(state, None, PAGE).await?.jobs)
}

async fn act(bank: &Bank, rng: &mut Rng, job: &Job, action: Action) -> Result {
    let (purchases, id) = (bank.queue(Kind::Purchase)?, job.id);
    let took_effect = match action {
        Action::RequestCancel => {
            let workflow = purchases.workflow(id);
            workflow.request_cancel().await? != CancelOutcome::NotFound
        }
        Action::Delete => purchases.cancel_running(id).await?,
        Action::Requeue => purchases.requeue(id).await?.is_some(),
        Action::Restart => restart(bank, rng, job).await?,
        Action::Purge => purchases.purge(id).await?,
    };
    Note::Operated {
        action,
        took_effect,
    }
    .send();
    Ok(())
}

/// Restarts from any step and accepts all risks. The library must refuse what isn't safe.
async fn restart(bank: &Bank, rng: &mut Rng, job: &Job) -> Result<bool> {
    let steps = bank.store.steps(job).await?;
    let Some(step) = rng.choice(steps) else {
        return Ok(false);
    };
    let workflow = bank.queue(Kind::Purchase)?.workflow(job.id);
    Ok(match workflow.plan_restart(step.number).await? {
        Ok(restart) => restart.accept_risks().run().await?.is_ok(),
        Err(_) => false,
    })
}
