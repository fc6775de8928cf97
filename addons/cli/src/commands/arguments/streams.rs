//! Arguments for the commands that read and replay streams.

use clap::Args;

/// Arguments for `tail`.
#[derive(Debug, Args)]
pub(crate) struct Tail {
    /// Name of the stream
    pub(crate) stream: String,
    /// Number of recent events to show
    #[arg(short = 'n', long, default_value_t = 10)]
    pub(crate) last: u32,
    /// Show all events after this offset
    #[arg(long, value_name = "OFFSET", conflicts_with = "last")]
    pub(crate) after: Option<i64>,
    /// Keep printing new events as they are published
    #[arg(short, long)]
    pub(crate) follow: bool,
}

/// Arguments for `rewind`.
#[derive(Debug, Args)]
#[command(allow_negative_numbers = true)]
pub(crate) struct Rewind {
    /// Name of the stream
    pub(crate) stream: String,
    /// Name of the consumer
    pub(crate) consumer: String,
    /// Replay the events after this offset; 0 replays all events
    #[arg(value_parser = clap::value_parser!(i64).range(0..))]
    pub(crate) offset: i64,
    /// Apply the rewind instead of previewing it
    #[arg(long)]
    pub(crate) yes: bool,
}
