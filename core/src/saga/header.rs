//! The headers that mark a saga and its compensations.
//!
//! A saga's header is `<workflow id>/<state>`, so that it has no effect on another job to which the
//! application, or a death notice, copies it. Engines match its text, so the format must not change.

use super::rules::{Phase, SagaState};
use crate::engine::deaths::NOTICES;
use crate::engine::{Job, JobError};
use crate::error::Result;
use crate::headers::{COMPENSATES, Headers, SAGA, SAGA_CHILD};

const STATES: [(SagaState, &str); 3] = [
    (SagaState::Owing, "owes"),
    (SagaState::InDoubt, "owes-in-doubt"),
    (SagaState::RolledBack, "rolled-back"),
];

/// Returns the workflow id and the state from the header, if it is valid.
fn parse(headers: &Headers) -> Option<(i64, SagaState)> {
    let (id, name) = headers.get(SAGA)?.split_once('/')?;
    let (state, _) = STATES.iter().find(|(_, known)| *known == name)?;
    Some((id.parse().ok()?, *state))
}

/// Returns the job's headers for `phase`, encoded.
pub(crate) fn for_phase(job: &Job, phase: Phase) -> Result<Option<String>> {
    let mut headers = job.headers.without(&[SAGA]);
    if let Some((_, name)) = STATES
        .iter()
        .find(|(state, _)| Some(*state) == phase.state())
    {
        headers.insert(SAGA, format!("{}/{name}", job.run_or_own_id()));
    }
    headers.encode()
}

/// # Sagas
impl Job {
    /// Returns the workflow's state if it owes [compensations](crate::worker::Attempt::add_compensation)
    /// or was rolled back. After its point of no return has succeeded, this is `None` again.
    ///
    /// The state is kept in the header `alkstore-saga`.
    ///
    /// ```
    /// # fn example(dead: alkstore::Job) {
    /// if dead.saga_state() == Some(alkstore::SagaState::InDoubt) {
    ///     println!("check whether job {} has shipped", dead.id);
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn saga_state(&self) -> Option<SagaState> {
        let run_id = self.run_id?;
        parse(&self.headers).and_then(|(id, state)| (id == run_id).then_some(state))
    }

    /// If this job is a compensation, returns the id of the workflow that was rolled back. The id is
    /// kept in the header `alkstore-compensates`.
    ///
    /// ```
    /// # fn example(dead: alkstore::Job) {
    /// if let Some(workflow) = dead.compensates() {
    ///     println!("workflow {workflow} was not fully undone");
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn compensates(&self) -> Option<i64> {
        let id = self.headers.get(COMPENSATES)?.parse().ok();
        // A death notice has a copy of the dead job's headers.
        id.filter(|_| !self.queue.ends_with(NOTICES))
    }

    /// Returns whether a workflow that owed has started this job. `queue` is the stored name of the job's queue.
    pub(crate) fn is_sagas_child(&self, queue: &str) -> bool {
        self.headers.get(SAGA_CHILD) == Some(queue)
    }

    /// Returns whether the job's errors show that its handler returned `Ok` while it owed.
    pub(crate) fn has_refused_success(&self) -> bool {
        (self.errors.iter()).any(|error| error.message.contains(JobError::REFUSED_SUCCESS))
    }

    /// Returns the phase as far as the header shows it. That leaves out [`Phase::Committed`].
    pub(crate) fn phase(&self) -> Phase {
        Phase::of(self.saga_state(), false)
    }
}
