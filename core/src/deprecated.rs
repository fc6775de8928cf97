//! Former names of public items.

#![allow(deprecated, reason = "this module defines the deprecated names")]

use crate::tx::HasConnection;

/// Former name of [`HasConnection`], for bounds and calls.
#[deprecated(note = "use `HasConnection`")]
pub trait OnConnection<C: ?Sized>: HasConnection<C> {
    /// Returns the driver's connection.
    fn on(&mut self) -> &mut C {
        self.connection()
    }
}

impl<C: ?Sized, T: HasConnection<C> + ?Sized> OnConnection<C> for T {}
