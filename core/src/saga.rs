//! Sagas: workflows that store their compensations.
//!
//! If a refund is only a branch of the handler, then a cancellation, a deploy or a deletion can steer
//! around it. So `add_compensation` stores the job that undoes an effect as a step, and the library
//! enqueues it, whatever has become of the handler.
//!
//! [`rules`] makes the decisions, without I/O. The workflow's state is in a [`header`] of its job, so
//! claims and lists deliver it for free, and engines can refuse to delete a job that owes. [`rollback`]
//! turns the stored [`compensation`]s into jobs, which wait for the workflow's [`children`].
//! [`claims`] ends the claimed jobs whose handler must not run. See `docs/decisions/sagas.md`.
//!
//! # Invariants
//!
//! - The header changes in the same commit as the step or rollback that changes the state.
//! - A job that owes is never acked, continued or deleted. It is rolled back first.
//! - A rollback locks the job, and happens at most once.

pub(crate) mod children;
pub(crate) mod claims;
pub(crate) mod compensation;
pub(crate) mod header;
pub(crate) mod rollback;
pub(crate) mod rules;

/// The error for an ack or a continuation of a workflow that owes. It must contain
/// [`JobError::REFUSED_SUCCESS`](crate::JobError::REFUSED_SUCCESS).
pub(crate) const STILL_OWES: &str = "the workflow has stored compensations, so it can only succeed after `point_of_no_return`; \
    call that in a `handle` handler, with an empty body if no step is irreversible";
