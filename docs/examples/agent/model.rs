//! A fake language model, behind a provider that sometimes answers 429.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use alkstore::worker::Failure;
use serde::{Deserialize, Serialize};

use super::tools::ToolCall;

/// The value of the provider's `Retry-After` header.
pub const RETRY_AFTER: Duration = Duration::from_secs(3);

/// The client for the fake provider. Clones share their count of requests.
#[derive(Clone)]
pub struct Model {
    latency: Duration,
    throttle_every: u64,
    requests: Arc<AtomicU64>,
    /// A tenant whose requests are all refused.
    over_quota: Arc<OnceLock<String>>,
}

/// The model's output in one turn.
#[derive(Serialize, Deserialize)]
pub(super) enum Reply {
    /// Each call comes with the id that the model gave it.
    Calls(Vec<(String, ToolCall)>),
    Answer(String),
}

impl Model {
    /// Creates a provider that refuses one request in `throttle_every`, or none if that is 0.
    #[must_use]
    pub fn new(latency: Duration, throttle_every: u64) -> Self {
        Self {
            latency,
            throttle_every,
            requests: Arc::default(),
            over_quota: Arc::default(),
        }
    }

    /// Returns how many requests this process has made.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// Refuses this tenant's requests from now on. Only the first call has an effect.
    pub(super) fn exhaust_quota(&self, tenant: &str) {
        self.over_quota.get_or_init(|| tenant.to_owned());
    }

    /// Takes the tools' results from each earlier turn. A real model would also get the chat's history.
    ///
    /// The fake reads the message as a script: "search tea, search jam then mail Bob" makes two calls in
    /// the first turn and one in the second.
    pub(super) async fn reply(
        &self,
        tenant: &str,
        message: &str,
        results: &[Vec<String>],
    ) -> Result<Reply, Failure> {
        let request = self.requests.fetch_add(1, Ordering::Relaxed) + 1;
        if self
            .over_quota
            .get()
            .is_some_and(|refused| refused == tenant)
        {
            return Err(Failure::retry_after(
                5 * RETRY_AFTER,
                "429 Too Many Requests: the quota is used up",
            ));
        }
        if request.is_multiple_of(self.throttle_every) {
            return Err(Failure::retry_after(RETRY_AFTER, "429 Too Many Requests"));
        }
        tokio::time::sleep(self.latency).await;

        let script = message.split(" then ").nth(results.len()).unwrap_or("");
        let ids = (1..).map(|serial| format!("call-{request}-{serial}"));
        let calls = Vec::from_iter(ids.zip(script.split(',').filter_map(ToolCall::parse)));
        Ok(if !calls.is_empty() {
            Reply::Calls(calls)
        } else if results.is_empty() {
            Reply::Answer(format!("You said: {message}"))
        } else {
            Reply::Answer(format!("Done. {}.", results.concat().join("; ")))
        })
    }
}
