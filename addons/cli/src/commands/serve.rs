//! The `serve` command.

use std::io::{IsTerminal as _, stdout};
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

const NEEDS_TOKEN: &str =
    "outside a terminal, the dashboard needs a token: set one with --token or ALKSTORE_TOKEN";

/// Serves the dashboard until Ctrl-C.
pub(crate) async fn serve(store: &BoxedStore, serve: Serve) -> Result<u8> {
    let mut opts = PageOpts::default()
        .allow_changes(serve.allow_changes)
        .hide_data(serve.hide_data);
    opts = (serve.expected.expect_deaths.into_iter()).fold(opts, PageOpts::expect_deaths);
    let mut path = String::new();
    // An unset variable in a deployment's template often arrives as an empty string. The dashboard trims
    // a token, and admits nobody if nothing is left.
    let is_blank = |token: &str| token.trim_start_matches('\u{feff}').trim().is_empty();
    match serve.token.filter(|token| !is_blank(token)) {
        Some(token) => opts = opts.token(token),
        None if stdout().is_terminal() => {
            let code = secret()?;
            opts = opts.__login_link(&secret()?, &code);
            path = format!("/login?code={code}");
        }
        // Other users of this host can reach a loopback address too, and a link would end up in a log.
        None => return Err(NEEDS_TOKEN.into()),
    }
    let listener = TcpListener::bind(serve.listen).await?;
    let address: SocketAddr = listener.local_addr()?;
    print(&format!("http://{address}{path}"))?;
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

/// Returns 128 random bits as text.
fn secret() -> Result<String> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| format!("cannot generate a token: {error}"))?;
    Ok(format!("{:032x}", u128::from_le_bytes(bytes)))
}
