//! Arguments for the commands that enqueue jobs and publish events.

use std::time::Duration;

use clap::Args;

use super::durations::parse_delay;

/// Arguments for `enqueue`.
#[derive(Debug, Args)]
#[command(allow_negative_numbers = true)]
pub(crate) struct Enqueue {
    /// Name of the queue, or `outbox:NAME`
    pub(crate) queue: String,
    /// JSON payload; omit or use `-` to read payloads from stdin, each starting on a new line
    #[arg(value_name = "JSON")]
    pub(crate) payload: Option<String>,
    /// Delay before the jobs can run, such as `90s` or `5m`; a bare number means seconds
    #[arg(long, value_name = "TIME", value_parser = parse_delay)]
    pub(crate) delay: Option<Duration>,
    /// Priority; higher is claimed first
    #[arg(long, default_value_t = 0)]
    pub(crate) priority: i64,
    /// Maximum number of attempts
    #[arg(long, value_name = "N")]
    pub(crate) max_attempts: Option<i64>,
    /// Group to put the jobs in, such as a tenant id
    #[arg(long)]
    pub(crate) group: Option<String>,
}

/// Arguments for `publish`.
#[derive(Debug, Args)]
#[command(allow_negative_numbers = true)]
pub(crate) struct Publish {
    /// Name of the stream
    pub(crate) stream: String,
    /// JSON payload; omit or use `-` to read payloads from stdin, each starting on a new line
    #[arg(value_name = "JSON")]
    pub(crate) payload: Option<String>,
    /// Key to set on each event
    #[arg(long)]
    pub(crate) key: Option<String>,
}
