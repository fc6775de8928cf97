//! The dashboard's page layout and shared components.

use std::sync::Arc;

use axum::extract::{FromRequestParts, OriginalUri};
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderMap, StatusCode, Uri};
use axum::response::{Html, IntoResponse, Response};
use maud::{DOCTYPE, Markup, html};

use super::Dashboard;
use crate::BoxError;
use crate::output::truncate;

/// Extractor for the dashboard's shared state and the request's base URL.
pub(super) struct RequestContext {
    pub(super) dashboard: Arc<Dashboard>,
    /// The dashboard's base URL. See [`base`].
    pub(super) base: String,
}

impl<S: Send + Sync> FromRequestParts<S> for RequestContext {
    type Rejection = StatusCode;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, StatusCode> {
        let base = base(&parts.uri, &parts.extensions, &parts.headers);
        let dashboard = parts.extensions.get::<Arc<Dashboard>>();
        let dashboard = dashboard
            .cloned()
            .ok_or(StatusCode::INTERNAL_SERVER_ERROR)?;
        Ok(Self { dashboard, base })
    }
}

/// Content to render inside the shared layout.
pub(super) struct Page {
    status: StatusCode,
    title: String,
    base: String,
    content: Markup,
}

/// Link target for the home page. Links can't use `./`, because a router nested at `/ops` doesn't
/// match `/ops/`.
pub(super) const HOME: &str = "all-queues";

/// The pages in the navigation.
const PAGES: [(&str, &str); 4] = [
    ("Queues", HOME),
    ("Streams", "streams"),
    ("Schedules", "schedules"),
    ("Locks", "locks"),
];

impl Page {
    pub(super) fn new(title: impl Into<String>, base: String, content: Markup) -> Self {
        Self {
            status: StatusCode::OK,
            title: title.into(),
            base,
            content,
        }
    }

    pub(super) fn titled(self, title: &str) -> Self {
        Self {
            title: title.to_owned(),
            ..self
        }
    }

    pub(super) fn error(status: StatusCode, base: String, message: &str) -> Self {
        let content = html! {
            p.notice role="alert" { (message) }
        };
        Self {
            status,
            ..Self::new("Error", base, content)
        }
    }
}

impl IntoResponse for Page {
    fn into_response(self) -> Response {
        let page = html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    title { (self.title) " · alkstore" }
                    @if self.base != "./" { base href=(self.base); }
                    link rel="stylesheet" href="style.css";
                    script src="page.js" defer {}
                }
                body {
                    a.skip href={ @if self.base != "./" { (HOME) } "#content" } { "Skip to the content" }
                    header {
                        strong { "alkstore" }
                        nav aria-label="Pages" {
                            @for (name, target) in PAGES {
                                a href=(target) aria-current=[(self.title == name).then_some("page")] {
                                    (name)
                                }
                            }
                        }
                    }
                    main #content tabindex="-1" {
                        p #stale.notice.bad role="alert" hidden { "The last refresh failed, so this page is out of date." }
                        h1 { (self.title) }
                        (self.content)
                    }
                }
            }
        };
        (self.status, Html(page.into_string())).into_response()
    }
}

/// Returns the dashboard's base URL, with a trailing slash. It is relative to the request where
/// possible, because a reverse proxy may have stripped a path prefix.
pub(super) fn base(uri: &Uri, extensions: &Extensions, headers: &HeaderMap) -> String {
    let original = extensions.get::<OriginalUri>();
    let original = original.map_or(uri, |original| &original.0).path();
    if original == "/"
        && let Some(prefix) = forwarded_prefix(headers)
    {
        // A relative URL won't work, because we can't tell if the browser is at `/ops` or `/ops/`.
        return format!("/{prefix}/");
    }
    match original.rsplit('/').next() {
        Some(folder) if uri.path() == "/" && !folder.is_empty() => format!("./{folder}/"),
        _ => "./".to_owned(),
    }
}

/// Returns the prefix that a proxy has stripped, if it is a plain path.
fn forwarded_prefix(headers: &HeaderMap) -> Option<&str> {
    let prefix = headers
        .get("x-forwarded-prefix")?
        .to_str()
        .ok()?
        .trim_matches('/');
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/-._~%".contains(&byte);
    (!prefix.is_empty() && prefix.bytes().all(is_plain)).then_some(prefix)
}

pub(super) fn link(page: &str, query: &[(&str, &str)]) -> String {
    let page = format!("{page}?");
    let start = page.len();
    form_urlencoded::Serializer::for_suffix(page, start)
        .extend_pairs(query)
        .finish()
}

/// Draws a sparkline of a queue's backlog.
pub(super) fn sparkline(numbers: &[u64]) -> Markup {
    const WIDTH: f64 = 120.0;
    const HEIGHT: f64 = 24.0;
    let peak = numbers.iter().copied().max().unwrap_or(0).max(1);
    #[expect(clippy::cast_precision_loss, reason = "a pixel has fewer digits")]
    let points = numbers.iter().enumerate().map(|(index, number)| {
        let x = WIDTH * index as f64 / (numbers.len() - 1).max(1) as f64;
        let y = HEIGHT - 1.0 - (HEIGHT - 2.0) * *number as f64 / peak as f64;
        format!("{x:.1},{y:.1}")
    });
    let points: Vec<_> = points.collect();
    let last = numbers.last().copied().unwrap_or(0);
    html! {
        svg.curve viewBox="0 0 120 24" preserveAspectRatio="none" role="img"
            aria-label=(format!("waiting jobs in the last ten minutes: now {last}, at most {peak}")) {
            polyline points=(points.join(" ")) {}
        }
    }
}

/// Renders truncated text, with the full text as a tooltip.
pub(super) fn text(text: &str) -> Markup {
    html! { span.text title=(text) { (truncate(text, 80)) } }
}

/// Unwraps a result, or returns an error page from the enclosing handler.
macro_rules! or_error {
    ($base:expr, $result:expr) => {
        match $result {
            Ok(value) => value,
            Err(error) => {
                return Page::error(
                    axum::http::StatusCode::SERVICE_UNAVAILABLE,
                    $base,
                    &format!("{error:#}"),
                );
            }
        }
    };
}
pub(super) use or_error;

pub(super) fn failed(base: String, error: &BoxError) -> Response {
    let status = match error.downcast_ref() {
        Some(alkstore::Error::Database(_) | alkstore::Error::Closed) => {
            StatusCode::SERVICE_UNAVAILABLE
        }
        _ => StatusCode::BAD_REQUEST,
    };
    error_page(status, base, &format!("{error:#}"))
}

pub(super) fn error_page(status: StatusCode, base: String, message: &str) -> Response {
    Page::error(status, base, message).into_response()
}

pub(super) fn job_link(id: i64) -> String {
    format!("job?id={id}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_encode_names() {
        let encoded = link("queue", &[("name", "a&b=c d/é"), ("state", "dead")]);
        assert_eq!(encoded, "queue?name=a%26b%3Dc+d%2F%C3%A9&state=dead");
    }
}
