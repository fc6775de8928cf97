//! Former names of public items.

use crate::engine::{
    Completion, JobSettings, MAX_LAPSED_PER_CLAIM, RunAt, ScheduleSnapshot, Scope, TopicSet,
};

/// Former name of [`TopicSet`].
#[doc(hidden)]
#[deprecated(note = "use `TopicSet`")]
pub type Wakes = TopicSet;

/// Former name of [`Scope`].
#[doc(hidden)]
#[deprecated(note = "use `Scope`")]
pub type At<'c, C> = Scope<'c, C>;

/// Former name of [`RunAt`].
#[doc(hidden)]
#[deprecated(note = "use `RunAt`")]
pub type Ready = RunAt;

/// Former name of [`JobSettings`].
#[doc(hidden)]
#[deprecated(note = "use `JobSettings`")]
pub type Stamps = JobSettings;

/// Former name of [`Completion`].
#[doc(hidden)]
#[deprecated(note = "use `Completion`")]
pub type ClaimEnd<'a> = Completion<'a>;

/// Former name of [`ScheduleSnapshot`].
#[doc(hidden)]
#[deprecated(note = "use `ScheduleSnapshot`")]
pub type Agenda = ScheduleSnapshot;

/// Former name of [`MAX_LAPSED_PER_CLAIM`].
#[doc(hidden)]
#[deprecated(note = "use `MAX_LAPSED_PER_CLAIM`")]
pub const MOST_SWEPT_PER_CLAIM: i64 = MAX_LAPSED_PER_CLAIM;

#[allow(non_snake_case, non_upper_case_globals, reason = "former variants")]
impl<'c, C: ?Sized> Scope<'c, C> {
    /// Former name of [`Scope::AutoCommit`].
    #[doc(hidden)]
    #[deprecated(note = "use `Scope::AutoCommit`")]
    pub const Auto: Self = Self::AutoCommit;

    /// Former name of [`Scope::InTx`].
    #[doc(hidden)]
    #[deprecated(note = "use `Scope::InTx`")]
    pub fn In(connection: &'c mut C) -> Self {
        Self::InTx(connection)
    }
}

#[allow(non_snake_case, reason = "a former variant")]
impl RunAt {
    /// Former name of [`RunAt::After`].
    #[doc(hidden)]
    #[deprecated(note = "use `RunAt::After`")]
    pub const fn In(delay: i64) -> Self {
        Self::After(delay)
    }
}
