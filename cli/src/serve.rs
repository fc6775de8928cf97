//! The web page: a router to mount in a service, or to serve by the command.

mod actions;
mod activity;
mod findings;
mod guard;
mod history;
mod job;
mod json;
mod locks;
mod metrics;
mod overview;
mod page;
mod queue;
mod queues;
mod schedules;
mod search;
mod streams;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use alkstore::BoxedStore;
use axum::http::header;
use axum::middleware::from_fn_with_state;
use axum::routing::{get, post};
use axum::{Extension, Router};
use tokio::net::TcpListener;

use crate::Result;
use crate::arguments::Serve;
use crate::output::print;
use crate::privacy::Privacy;

use findings::Checks;
use history::History;

/// Options of the page.
///
/// ```
/// use alkstore_cli::serve::PageOpts;
///
/// let opts = PageOpts::default().allow_changes(true).token("secret");
/// ```
#[derive(Clone, Default)]
pub struct PageOpts {
    allow_changes: bool,
    privacy: Privacy,
    token: Option<String>,
    /// Requests must be for a name of this machine.
    only_local: bool,
}

impl std::fmt::Debug for PageOpts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let has_token = self.token.is_some();
        f.debug_struct("PageOpts")
            .field("allow_changes", &self.allow_changes)
            .field("hide_data", &self.privacy.hides())
            .field("has_token", &has_token)
            .finish_non_exhaustive()
    }
}

impl PageOpts {
    /// Lets visitors requeue, cancel and purge jobs, pause queues, and pause and run schedules. By default the page only shows.
    #[must_use]
    pub fn allow_changes(mut self, allow: bool) -> Self {
        self.allow_changes = allow;
        self
    }

    /// Hides the payloads, outputs, progress, errors, keys, groups and headers of jobs, and refuses searches and
    /// filters, which would reveal them. Names of queues, streams, consumers, schedules, locks and workers stay.
    ///
    /// ```
    /// let opts = alkstore_cli::serve::PageOpts::default().hide_data(true);
    /// ```
    #[must_use]
    pub fn hide_data(mut self, hide: bool) -> Self {
        self.privacy = if hide {
            Privacy::Hidden
        } else {
            Privacy::Shown
        };
        self
    }

    /// Sets a token that visitors need. Without one, mount the page behind the authentication of the service:
    /// it shows payloads.
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(token.into());
        self
    }
}

/// State of the page.
struct Site {
    store: BoxedStore,
    opts: PageOpts,
    history: Mutex<History>,
    checks: Mutex<Checks>,
}

/// Creates the router of the page, for a service that mounts it. `/metrics` answers Prometheus.
///
/// While the router exists, a task on the caller's Tokio runtime reads the statistics every few seconds, for the
/// curves of the queues.
///
/// ```
/// use alkstore::BoxedStore;
/// use alkstore_cli::serve::{PageOpts, router};
///
/// fn service(store: BoxedStore) -> axum::Router {
///     axum::Router::new().nest("/queues", router(store, PageOpts::default()))
/// }
/// ```
pub fn router(store: BoxedStore, opts: PageOpts) -> Router {
    let site = Arc::new(Site {
        store,
        opts,
        history: Mutex::default(),
        checks: Mutex::default(),
    });
    history::record(&site);
    Router::new()
        .route("/", get(queues::show))
        .route(&format!("/{}", page::HOME), get(queues::show))
        .route("/queue", get(queue::show))
        .route("/job", get(job::show))
        .route("/streams", get(streams::show))
        .route("/schedules", get(schedules::list).post(schedules::change))
        .route("/locks", get(locks::show))
        .route(metrics::PATH, get(metrics::show))
        .route("/requeue", post(actions::requeue))
        .route("/cancel", post(actions::cancel))
        .route("/purge", post(actions::purge))
        .route("/pause", post(actions::pause))
        .route("/resume", post(actions::resume))
        .route("/login", get(guard::login_form).post(guard::login))
        .layer(from_fn_with_state(Arc::clone(&site), guard::check))
        .route(
            "/style.css",
            get(|| file("text/css", include_str!("serve/style.css"))),
        )
        .route(
            "/page.js",
            get(|| file("text/javascript", include_str!("serve/page.js"))),
        )
        .layer(Extension(site))
}

async fn file(
    kind: &'static str,
    text: &'static str,
) -> ([(header::HeaderName, &'static str); 2], &'static str) {
    let caching = (header::CACHE_CONTROL, "max-age=3600");
    ([(header::CONTENT_TYPE, kind), caching], text)
}

/// Serves the page until the process is interrupted.
pub(crate) async fn serve(store: &BoxedStore, serve: Serve) -> Result<u8> {
    let is_loopback = serve.listen.ip().is_loopback();
    if serve.token.is_none() && !is_loopback {
        return Err(
            "others can reach this address: set a token by --token or ALKSTORE_TOKEN".into(),
        );
    }
    let opts = PageOpts {
        allow_changes: serve.allow_changes,
        only_local: serve.token.is_none(),
        token: serve.token,
        ..PageOpts::default().hide_data(serve.hide_data)
    };
    let listener = TcpListener::bind(serve.listen).await?;
    let address: SocketAddr = listener.local_addr()?;
    print(&format!("http://{address}"))?;
    let interrupted = async { drop(tokio::signal::ctrl_c().await) };
    axum::serve(listener, router(store.clone(), opts))
        .with_graceful_shutdown(interrupted)
        .await?;
    Ok(0)
}
