//! The command `alkstore`.

use std::process::ExitCode;

use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

#[tokio::main]
async fn main() -> ExitCode {
    // Warnings of the library, such as those about parameters of the URL.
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
