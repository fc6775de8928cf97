//! Finding out which locks a future held when it was dropped.
//!
//! Suspending a workflow drops its handler, which releases any lock from `run_locked`.

use std::cell::RefCell;

tokio::task_local! {
    static DROPPED: RefCell<Vec<String>>;
}

/// Returns the names of the [`Holding`] guards that `drop_future` drops.
pub(crate) fn locks_dropped_by(drop_future: impl FnOnce()) -> Vec<String> {
    DROPPED.sync_scope(RefCell::default(), || {
        drop_future();
        DROPPED.with(RefCell::take)
    })
}

/// Marks the enclosing future as holding the lock with this name.
pub(super) struct Holding<'a>(pub(super) &'a str);

impl Drop for Holding<'_> {
    fn drop(&mut self) {
        DROPPED
            .try_with(|names| names.borrow_mut().push(self.0.to_owned()))
            .ok();
    }
}
