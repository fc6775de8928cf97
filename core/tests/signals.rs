//! `StopToken::on_signal`, in a program of its own because a signal reaches the whole process.

#![cfg(unix)]

use std::process::{self, Command};

use alkstore::StopToken;

#[tokio::test]
async fn a_signal_cancels_the_token_as_soon_as_it_exists() {
    for signal in ["TERM", "INT"] {
        let stop = StopToken::on_signal().unwrap();
        assert!(!stop.is_cancelled());
        // No task has run yet, so without a handler this would end the process.
        let kill = format!("kill -s {signal} {}", process::id());
        let status = Command::new("sh").args(["-c", &kill]).status().unwrap();
        assert!(status.success());
        stop.cancelled().await;
    }
}
