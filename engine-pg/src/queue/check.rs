//! The values that identify the kinds of *check*: rows in `group_checks` that ask the next claim to
//! re-examine a group, fan-in or workflow.
//!
//! A group's check has the group's name in `group_key` and a time in `due_at`. A fan-in's or
//! workflow's check has [`NO_GROUP`], and uses `due_at` as a rank, so that checks which can make a
//! job ready are processed first. These values are stored, so they can't change.

use super::row::IMMEDIATELY;

/// The `group_key` of a check or bookmark that doesn't belong to a group.
pub(crate) const NO_GROUP: &str = "''";

/// The rank of a check that no claim has examined yet.
pub(crate) const NEW_CHECK: &str = IMMEDIATELY;

/// The rank of a check that a claim put back because a job was locked.
pub(super) const BLOCKED_CHECK: &str = "0";

/// The rank of a check that only deletes a finished fan-in or workflow.
pub(super) const CLEANUP_CHECK: &str = "1";
