//! The agent's fake tools.

use std::fmt;
use std::time::Duration;

use alkstore::SECOND;
use alkstore::worker::{Attempt, Failure};
use serde::{Deserialize, Serialize};

use super::App;

/// A search or report fails if its argument contains this word.
const BROKEN: &str = "archive";

/// A tool and its argument.
#[derive(Serialize, Deserialize)]
pub(super) enum ToolCall {
    Search(String),
    Mail(String),
    /// Slow, so it runs as a child job.
    Report(String),
}

impl ToolCall {
    pub(super) fn parse(text: &str) -> Option<Self> {
        match text.trim().split_once(' ')? {
            ("search", query) => Some(Self::Search(query.to_owned())),
            ("mail", to) => Some(Self::Mail(to.to_owned())),
            ("report", topic) => Some(Self::Report(topic.to_owned())),
            _ => None,
        }
    }

    pub(super) fn tool(&self) -> &'static str {
        match self {
            Self::Search(_) => "search",
            Self::Mail(_) => "mail",
            Self::Report(_) => "report",
        }
    }

    pub(super) fn needs_approval(&self) -> bool {
        matches!(self, Self::Mail(_))
    }
}

impl fmt::Display for ToolCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Search(argument) | Self::Mail(argument) | Self::Report(argument)) = self;
        write!(f, "{} {argument}", self.tool())
    }
}

/// The client for the quick tools.
#[derive(Clone)]
pub struct Tools {
    /// How long each call takes.
    pub latency: Duration,
}

impl Tools {
    /// A crash can repeat a call, so a real tool must pass the idempotency key to its service.
    pub(super) async fn call(&self, call: &ToolCall, _key: &str) -> Result<String, Failure> {
        tokio::time::sleep(self.latency).await;
        match call {
            ToolCall::Search(query) if query.contains(BROKEN) => {
                Err(format!("502 Bad Gateway: no index has \"{query}\"").into())
            }
            ToolCall::Search(query) => Ok(format!("{} results", query.len())),
            ToolCall::Mail(to) if to.contains('@') => Ok("sent".to_owned()),
            ToolCall::Mail(to) => Err(format!("invalid email address: {to}").into()),
            ToolCall::Report(_) => Err("a report must run as a job".into()),
        }
    }
}

/// The handler for `reports`. Its parent passes on a cancellation request, which ends the sleep.
pub(super) async fn write_report(mut run: Attempt<App>, topic: String) -> Result<(), Failure> {
    run.sleep("write", 5 * SECOND).await?;
    if topic.contains(BROKEN) {
        return Err(Failure::permanent(format!(
            "403 Forbidden: can't read \"{topic}\""
        )));
    }
    Ok(run.output(&format!("{} pages", topic.len()))?)
}
