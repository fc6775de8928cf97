//! Entry point for the `alkstore` CLI.

use std::process::ExitCode;

use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

#[tokio::main]
async fn main() -> ExitCode {
    // Print the library's warnings, for example about URL parameters.
    let log = tracing_subscriber::fmt::layer()
        .without_time()
        .with_target(false)
        .with_writer(std::io::stderr);
    tracing_subscriber::registry()
        .with(log)
        .with(Targets::new().with_target("alkstore", LevelFilter::WARN))
        .init();
    alkstore_cli::run().await
}
