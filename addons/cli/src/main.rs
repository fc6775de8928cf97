//! Entry point for the `alkstore` CLI.

use std::io::stderr;
use std::process::ExitCode;

use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt;
use tracing_subscriber::prelude::*;

/// The target of the dashboard's audit events.
const AUDIT: &str = "alkstore_dashboard::audit";

#[tokio::main]
async fn main() -> ExitCode {
    // The library warns about URL parameters, for example.
    let warnings = Targets::new()
        .with_target("alkstore", LevelFilter::WARN)
        .with_target(AUDIT, LevelFilter::OFF);
    let audit = Targets::new().with_target(AUDIT, LevelFilter::INFO);
    tracing_subscriber::registry()
        .with(
            fmt::layer()
                .with_ansi(false)
                .with_target(false)
                .with_writer(stderr)
                .without_time()
                .with_filter(warnings),
        )
        .with(
            fmt::layer()
                .with_ansi(false)
                .with_target(false)
                .with_writer(stderr)
                .with_filter(audit),
        )
        .init();
    alkstore_cli::run().await
}
