//! The `serve` command.

use std::net::SocketAddr;
use std::time::Duration;

use alkstore::{BoxedStore, StopToken};
use tokio::net::TcpListener;

use super::SUCCESS;
use super::arguments::Serve;
use super::terminal::print;
use crate::Result;
use crate::serve::{PageOpts, router};

/// axum would otherwise wait for a stalled client indefinitely.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the dashboard until Ctrl-C.
pub(crate) async fn serve(store: &BoxedStore, serve: Serve) -> Result<u8> {
    let is_loopback = serve.listen.ip().is_loopback();
    // An unset variable in a deployment's template often arrives as an empty string.
    let token = serve.token.filter(|token| !token.is_empty());
    if token.is_none() && !is_loopback {
        return Err(
            "this address is reachable from other hosts: set a token with --token or \
             ALKSTORE_TOKEN"
                .into(),
        );
    }
    let mut opts = PageOpts::default()
        .allow_changes(serve.allow_changes)
        .hide_data(serve.hide_data);
    opts = (serve.expected.expect_deaths.into_iter()).fold(opts, PageOpts::expect_deaths);
    match token {
        Some(token) => opts = opts.token(token),
        None => opts.only_local = true,
    }
    let listener = TcpListener::bind(serve.listen).await?;
    let address: SocketAddr = listener.local_addr()?;
    print(&format!("http://{address}"))?;
    let stop = StopToken::new();
    let stopped = stop.clone();
    let server = axum::serve(listener, router(store.clone(), opts))
        .with_graceful_shutdown(async move { stopped.cancelled().await });
    let deadline = async {
        drop(tokio::signal::ctrl_c().await);
        stop.cancel();
        tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
    };
    tokio::select! {
        // Listen for Ctrl-C before accepting any request.
        biased;
        () = deadline => {}
        result = server => result?,
    }
    Ok(SUCCESS)
}
