//! The web dashboard. Run it with `alkstore serve`, or mount [`router`] in your own service.

mod actions;
mod activity;
mod audit;
mod bulk;
mod confirmation;
mod credentials;
mod error_groups;
mod events;
mod find;
mod findings;
mod guard;
mod history;
mod job;
mod job_table;
mod json;
mod list_query;
mod locks;
mod metrics;
mod overview;
mod page;
mod queue;
mod queues;
mod restart;
mod run_now;
mod schedules;
mod search;
mod selection;
mod streams;
mod tabs;
mod timeline;
mod value;
mod widgets;
mod workflow;

use std::sync::{Arc, Mutex};

use alkstore::BoxedStore;
use alkstore_diagnosis::privacy::Privacy;
use axum::http::header;
use axum::middleware::from_fn_with_state;
use axum::routing::{get, post};
use axum::{Extension, Router};

use credentials::Credentials;
use findings::Checks;
use history::History;

/// Options for the dashboard, which refuses every request unless you set a [`token`](Self::token) or
/// declare it to be [`behind_own_login`](Self::behind_own_login).
///
/// ```
/// use alkstore_dashboard::serve::PageOpts;
///
/// let opts = PageOpts::default().allow_changes(true).token("secret");
/// ```
#[doc(alias = "DashboardOptions")]
#[derive(Clone, Default)]
pub struct PageOpts {
    allow_changes: bool,
    expect_deaths: Vec<String>,
    privacy: Privacy,
    credentials: Option<Credentials>,
    is_behind_own_login: bool,
}

impl std::fmt::Debug for PageOpts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let has_token = self.credentials.is_some();
        f.debug_struct("PageOpts")
            .field("allow_changes", &self.allow_changes)
            .field("expect_deaths", &self.expect_deaths)
            .field("hide_data", &self.privacy.hides())
            .field("has_token", &has_token)
            .field("behind_own_login", &self.is_behind_own_login)
            .finish_non_exhaustive()
    }
}

impl PageOpts {
    /// Lets users run, requeue, cancel and purge jobs, signal and restart workflows, pause queues,
    /// and pause and trigger schedules. The dashboard is read-only by default.
    #[must_use]
    pub fn allow_changes(mut self, allow: bool) -> Self {
        self.allow_changes = allow;
        self
    }

    /// Reports this queue's dead jobs as a hint rather than a problem. Call it once for each such queue.
    ///
    /// Use it where deaths are routine, as with carts that are never paid. Jobs that keep failing, and dead
    /// workflows that still owe compensations, remain problems.
    ///
    /// ```
    /// let opts = alkstore_dashboard::serve::PageOpts::default().expect_deaths("carts");
    /// ```
    #[must_use]
    pub fn expect_deaths(mut self, queue: impl Into<String>) -> Self {
        self.expect_deaths.push(queue.into());
        self
    }

    /// Hides the payloads of jobs and events, step and signal values, outputs, progress, errors, keys, groups and
    /// headers.
    ///
    /// This also disables filtering and searching by anything but an id, which could reveal the
    /// hidden data. The names of queues, streams, consumers, schedules, locks and workers remain
    /// visible.
    ///
    /// ```
    /// let opts = alkstore_dashboard::serve::PageOpts::default().hide_data(true);
    /// ```
    #[doc(alias = "redact")]
    #[must_use]
    pub fn hide_data(mut self, hide: bool) -> Self {
        self.privacy = if hide {
            Privacy::Hidden
        } else {
            Privacy::Shown
        };
        self
    }

    /// Requires this token to access the dashboard. Whitespace around it is ignored, and a blank
    /// token lets nobody in.
    ///
    /// Visitors enter the token on a login page, and programs send it as a bearer token.
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.credentials = Some(Credentials::new(&token.into()));
        self
    }

    /// Declares that your service authenticates every request before it reaches the router, including
    /// those for `/metrics`. The dashboard then serves whoever reaches it, unless it also has a token.
    ///
    /// ```
    /// let opts = alkstore_dashboard::serve::PageOpts::default().behind_own_login();
    /// ```
    #[must_use]
    pub fn behind_own_login(mut self) -> Self {
        self.is_behind_own_login = true;
        self
    }

    /// Requires a token that nobody is told, and lets one visit to `/login?code={code}` log in. For
    /// `alkstore serve`, and not part of the stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn __login_link(mut self, token: &str, code: &str) -> Self {
        self.credentials = Some(Credentials::with_link(token, code));
        self
    }
}

/// State shared by all dashboard requests.
struct Dashboard {
    store: BoxedStore,
    opts: PageOpts,
    history: Mutex<History>,
    checks: Mutex<Checks>,
    /// Held from checking that a signal's form is current until the signal is sent.
    signalling: tokio::sync::Mutex<()>,
}

/// Creates an axum router that serves the dashboard, and Prometheus metrics at `/metrics`.
///
/// It answers 403 unless `opts` has a [`token`](PageOpts::token) or is
/// [`behind_own_login`](PageOpts::behind_own_login).
///
/// This spawns a task on the current Tokio runtime that samples statistics every few seconds for
/// the backlog charts. The task stops after the router is dropped.
///
/// A text search ignores case. A search or filter scans about 2,000 jobs or 16 MiB, and then offers to continue.
/// A bulk cancel examines about 5,000 jobs per request, so it stops if its page is closed.
///
/// Changes, logins and wrong tokens are logged with the `tracing` target `alkstore_dashboard::audit`.
///
/// Mount it with `nest_service`. With `nest`, axum serves `/queues` but not `/queues/`.
///
/// ```
/// use alkstore::BoxedStore;
/// use alkstore_dashboard::serve::{PageOpts, router};
///
/// fn service(store: BoxedStore, token: &str) -> axum::Router {
///     let opts = PageOpts::default().token(token);
///     axum::Router::new().nest_service("/queues", router(store, opts))
/// }
/// ```
#[doc(alias = "dashboard")]
pub fn router(store: BoxedStore, opts: PageOpts) -> Router {
    let dashboard = Arc::new(Dashboard {
        store,
        opts,
        history: Mutex::default(),
        checks: Mutex::default(),
        signalling: tokio::sync::Mutex::default(),
    });
    history::record(&dashboard);
    Router::new()
        .route("/", get(queues::show))
        .route(&format!("/{}", page::HOME), get(queues::show))
        .route("/queue", get(queue::show))
        .route("/job", get(job::show))
        .route("/value", get(value::show))
        .route("/selection", get(selection::preview))
        .route("/find", get(find::show))
        .route("/streams", get(streams::show))
        .route("/stream", get(events::show))
        .route("/schedules", get(schedules::list).post(schedules::change))
        .route("/locks", get(locks::show))
        .route(metrics::PATH, get(metrics::show))
        .route("/requeue", post(actions::requeue))
        .route("/cancel", post(actions::cancel))
        .route("/request-cancel", post(workflow::request_cancel))
        .route("/signal", post(workflow::signal))
        .route("/run-now", post(run_now::run_now))
        .route("/restart", get(restart::preview).post(restart::restart))
        .route("/cancel-jobs", get(bulk::cancel).post(bulk::cancel))
        .route("/repair", get(bulk::repair).post(bulk::repair))
        .route(&format!("/{}", bulk::COUNT), post(bulk::count))
        .route("/purge", post(actions::purge))
        .route("/pause", post(actions::pause))
        .route("/resume", post(actions::resume))
        .route("/login", get(guard::login_form).post(guard::login))
        .layer(from_fn_with_state(Arc::clone(&dashboard), guard::check))
        .route(
            "/style.css",
            get(|| file("text/css", include_str!("serve/style.css"))),
        )
        .route(
            "/page.js",
            get(|| file("text/javascript", include_str!("serve/page.js"))),
        )
        .layer(Extension(dashboard))
}

async fn file(
    kind: &'static str,
    text: &'static str,
) -> ([(header::HeaderName, &'static str); 2], &'static str) {
    let caching = (header::CACHE_CONTROL, "max-age=3600");
    ([(header::CONTENT_TYPE, kind), caching], text)
}
