//! What may happen to a workflow, depending on what it owes.
//!
//! A workflow *owes* from its first compensation until its *pivot*, the one step that can't be undone,
//! has succeeded. The tests search all combinations of these rules with crashes, deploys and an
//! operator's actions. `docs/decisions/sagas.md` lists the simpler rules that they reject.

#[cfg(test)]
mod search;

/// The state of a workflow that has stored compensations. See
/// [`Job::saga_state`](crate::Job::saga_state).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum SagaState {
    /// Its compensations run if it is cancelled, is deleted or fails permanently.
    Owing,
    /// Its point of no return has begun, and may have taken effect. Cancels leave it
    /// alone. If it dies, check for the effect before you purge it, which runs its compensations.
    InDoubt,
    /// Its compensations have been enqueued, and its handler won't run again.
    RolledBack,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) enum Phase {
    /// There is no compensation and no pivot.
    #[default]
    Plain,
    Owing,
    InDoubt,
    /// The pivot has begun, and nothing is owed.
    Committed,
    RolledBack,
}

/// What to do with a job that has just been claimed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnClaim {
    Run,
    RollBack,
    /// End it as cancelled.
    Cancel,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StoredPivot {
    Unfinished,
    Succeeded,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnCompensation {
    /// Store it, and enter this phase.
    Store(Phase),
    /// Let the handler go on without it.
    Skip,
    Refuse,
}

/// How a handler wants its workflow to end. Ordinary failures and deaths need no decision, because
/// they change nothing that is owed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    /// An ack or a continuation.
    Success,
    Cancellation,
    PermanentFailure,
    /// The pivot's body failed permanently, which means that it never took effect.
    PivotRefused,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnEnding {
    /// End it like any other workflow.
    Accept,
    /// Fail the attempt.
    Refuse,
    RollBack,
}

/// Retention isn't among these, because engines never let it delete a workflow that owes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Deletion {
    /// Of a live job.
    Cancel,
    /// Of a dead job, by an operator.
    Purge,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnDeletion {
    Delete,
    RollBackFirst,
    Keep,
}

impl Phase {
    pub(crate) fn of(state: Option<SagaState>, has_pivot: bool) -> Self {
        match state {
            Some(SagaState::Owing) => Self::Owing,
            Some(SagaState::InDoubt) => Self::InDoubt,
            Some(SagaState::RolledBack) => Self::RolledBack,
            None if has_pivot => Self::Committed,
            None => Self::Plain,
        }
    }

    pub(crate) fn state(self) -> Option<SagaState> {
        match self {
            Self::Owing => Some(SagaState::Owing),
            Self::InDoubt => Some(SagaState::InDoubt),
            Self::RolledBack => Some(SagaState::RolledBack),
            Self::Plain | Self::Committed => None,
        }
    }

    pub(crate) fn owes(self) -> bool {
        matches!(self, Self::Owing | Self::InDoubt)
    }

    /// Returns whether the workflow can still be cancelled by a request.
    pub(crate) fn hears_requests(self) -> bool {
        matches!(self, Self::Plain | Self::Owing)
    }

    /// Decides what to do with a compensation that isn't stored yet. If the replay has yet to reach a
    /// stored pivot, a deploy has added the call, and refusing it would kill the workflow.
    pub(crate) fn on_compensation(self, upcoming_pivot: Option<StoredPivot>) -> OnCompensation {
        match (self, upcoming_pivot) {
            (Self::Plain | Self::Owing, _) => OnCompensation::Store(Self::Owing),
            (Self::RolledBack, _) | (_, None) => OnCompensation::Refuse,
            (_, Some(StoredPivot::Succeeded)) => OnCompensation::Skip,
            // The pivot may yet be refused, and the new step's effect must then be undone too.
            (_, Some(StoredPivot::Unfinished)) => OnCompensation::Store(Self::InDoubt),
        }
    }

    /// Returns the phase once a new pivot is stored, or `None` if it is refused.
    pub(crate) fn begin_pivot(self) -> Option<Self> {
        match self {
            Self::Plain => Some(Self::Committed),
            Self::Owing => Some(Self::InDoubt),
            _ => None,
        }
    }

    pub(crate) fn on_claim(self, has_request: bool) -> OnClaim {
        match self {
            Self::Owing if has_request => OnClaim::RollBack,
            // Someone has requeued it. Another death would send a second notice.
            Self::RolledBack => OnClaim::Cancel,
            _ => OnClaim::Run,
        }
    }

    pub(crate) fn on_ending(self, ending: Ending) -> OnEnding {
        match (self, ending) {
            _ if !self.owes() => OnEnding::Accept,
            // A newly deployed early exit looks like a success, and so does a deploy that has
            // removed the pivot. So we can neither keep the money nor refund it.
            (_, Ending::Success) => OnEnding::Refuse,
            (Self::Owing, _) | (_, Ending::PivotRefused) => OnEnding::RollBack,
            // The pivot may have taken effect. The workflow can die, and then still owes.
            (_, Ending::Cancellation) => OnEnding::Refuse,
            (_, Ending::PermanentFailure) => OnEnding::Accept,
        }
    }

    pub(crate) fn on_deletion(self, deletion: Deletion) -> OnDeletion {
        match (self, deletion) {
            _ if !self.owes() => OnDeletion::Delete,
            // Only an operator can find out whether the pivot took effect, and only once it has died.
            (Self::InDoubt, Deletion::Cancel) => OnDeletion::Keep,
            _ => OnDeletion::RollBackFirst,
        }
    }

    /// Returns whether a saga's dead child may be requeued in bulk. A request means that the parent may
    /// have been rolled back, so the child's handler must not run.
    pub(crate) fn may_requeue_child(self, has_request: bool) -> bool {
        !has_request || self.on_claim(has_request) != OnClaim::Run
    }

    pub(crate) fn may_restart(self, forgets_pivot: bool) -> bool {
        self != Self::RolledBack && !forgets_pivot
    }
}
