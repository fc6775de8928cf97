//! Opening an engine.

use crate::engine::Engine;
use crate::error::Result;

/// An engine that can be opened from a URL or path. Implementing this trait is optional.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be opened from a URL",
    note = "to open a `BoxedStore`, register your engines with `Drivers` and call `Drivers::open`"
)]
pub trait Open: Engine {
    /// The URL schemes that the engine accepts, without the `:`. Include `""` to accept paths.
    const SCHEMES: &'static [&'static str];

    /// Opens the database and migrates its schema.
    ///
    /// **Required.**
    fn open(target: &str) -> impl Future<Output = Result<Self>> + Send;
}

/// An engine's options, for [`Drivers::with_options`](crate::Drivers::with_options).
pub trait EngineOptions: Clone + Send + Sync + 'static {
    /// The engine that these options open.
    type Engine: Open;

    /// Like [`Open::open`], but with these options.
    ///
    /// **Required.**
    fn open_engine(self, target: &str) -> impl Future<Output = Result<Self::Engine>> + Send;
}
