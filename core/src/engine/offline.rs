//! A store without a database, which can only build commands.

use std::time::Duration;

use crate::engine::Engine;
use crate::error::{Error, Result};

/// Takes the engine's place in [`Store::offline`](crate::Store::offline).
#[derive(Debug, Clone)]
#[non_exhaustive]
// The compiler quotes the next line when a method needs an engine.
pub struct Offline; // has no database: use `command()`, or open a store to send, schedule or handle

/// Any [`Engine`], or [`Offline`]. Use this bound for code that only builds commands. You can't implement it directly.
///
/// ```
/// use alkstore::{QueueDef, Result, Store, engine::MaybeEngine};
///
/// const RECEIPTS: QueueDef<u64> = QueueDef::new("receipts");
///
/// fn receipt<E: MaybeEngine>(store: &Store<E>, order: u64) -> Result<String> {
///     store.queue_of(RECEIPTS).job(&order).command()
/// }
/// ```
pub trait MaybeEngine: Clone + sealed::Sealed {}

impl MaybeEngine for Offline {}
impl<E: Engine> MaybeEngine for E {}

/// Returns the statement that applies a command, or an error if the engine has none.
pub(crate) fn apply_statement(engine: &impl Engine) -> Result<String> {
    engine.apply_statement().ok_or_else(|| {
        Error::unsupported(
            "creating a command failed",
            "the engine lacks commands, see `Queues::apply_statement`",
        )
    })
}

mod sealed {
    use super::{Duration, Engine, Offline, Result, apply_statement};

    /// What encoding a job asks of an engine. The prefix keeps these names from clashing with those
    /// of an engine's other traits.
    pub trait Sealed: Sized {
        fn __clock_subsec(&self) -> Option<Duration>;
        fn __has_groups(&self) -> bool;
        fn __check_commands(&self) -> Result<()>;
    }

    impl Sealed for Offline {
        fn __clock_subsec(&self) -> Option<Duration> {
            None
        }

        fn __has_groups(&self) -> bool {
            true
        }

        fn __check_commands(&self) -> Result<()> {
            Ok(())
        }
    }

    impl<E: Engine> Sealed for E {
        #[inline]
        fn __clock_subsec(&self) -> Option<Duration> {
            self.clock_subsec()
        }

        #[inline]
        fn __has_groups(&self) -> bool {
            self.has_policies()
        }

        fn __check_commands(&self) -> Result<()> {
            apply_statement(self).map(drop)
        }
    }
}
