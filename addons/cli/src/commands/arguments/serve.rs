//! Arguments for the dashboard and its checks.

use std::net::SocketAddr;

use clap::Args;

/// Arguments for `serve`.
#[derive(Debug, Args)]
pub(crate) struct Serve {
    /// Address to listen on
    #[arg(long, default_value = "127.0.0.1:8080")]
    pub(crate) listen: SocketAddr,
    /// Access token for the dashboard; without one, a terminal gets a link that logs in once
    #[arg(long, env = "ALKSTORE_TOKEN", hide_env_values = true)]
    pub(crate) token: Option<String>,
    /// Let users change jobs, workflows, queues and schedules
    #[arg(long)]
    pub(crate) allow_changes: bool,
    /// Hide job payloads, outputs, progress, errors, keys, groups and headers, and disable search
    #[arg(long)]
    pub(crate) hide_data: bool,
    #[command(flatten)]
    pub(crate) expected: Expectations,
}

/// Arguments for `doctor`.
#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// Hide errors, keys and groups, for output that goes to logs or alerts
    #[arg(long)]
    pub(crate) hide_data: bool,
    #[command(flatten)]
    pub(crate) expected: Expectations,
}

/// What `doctor` and the dashboard don't report as a problem.
#[derive(Debug, Args)]
pub(crate) struct Expectations {
    /// Report this queue's dead jobs as hints, unless they leave an effect to undo; can be repeated
    #[arg(long, value_name = "QUEUE")]
    pub(crate) expect_deaths: Vec<String>,
}
