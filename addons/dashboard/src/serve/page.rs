//! The dashboard's page layout, links and error pages.

use std::sync::Arc;

use axum::extract::{FromRequestParts, OriginalUri, Query};
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderMap, StatusCode, Uri, header};
use axum::response::{Html, IntoResponse, Response};
use maud::{DOCTYPE, Markup, html};
use serde::de::DeserializeOwned;

use super::Dashboard;
use crate::BoxError;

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

/// Like [`Query`], but rejects invalid parameters with a page.
pub(super) struct Params<T>(pub(super) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for Params<T> {
    type Rejection = Page;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Page> {
        Query::try_from_uri(&parts.uri)
            .map(|Query(params)| Self(params))
            .map_err(|error| {
                let text = error.body_text();
                let cause = text.split_once(": ").map_or(&*text, |(_, cause)| cause);
                let message =
                    format!("This URL has an invalid parameter, so nothing was changed: {cause}");
                Page::error(
                    StatusCode::BAD_REQUEST,
                    base(&parts.uri, &parts.extensions, &parts.headers),
                    &message,
                )
            })
    }
}

/// Content to render inside the shared layout.
pub(super) struct Page {
    status: StatusCode,
    title: String,
    /// Shown after the title.
    badge: Markup,
    base: String,
    content: Markup,
}

/// Link target for the home page. Links can't use `./`, because a router nested at `/ops` doesn't
/// match `/ops/`.
pub(super) const HOME: &str = "all-queues";

/// Part of the assets' URLs, so that a browser doesn't use an earlier release's from its cache.
const ASSETS: usize = include_str!("style.css").len() + include_str!("page.js").len();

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
            badge: html! {},
            base,
            content,
        }
    }

    pub(super) fn with_badge(self, badge: Markup) -> Self {
        Self { badge, ..self }
    }

    pub(super) fn error(status: StatusCode, base: String, message: &str) -> Self {
        let content = html! {
            p.notice role="alert" { (message) }
            p.actions { button #back hidden { "Go back" } a href=(HOME) { "All queues" } }
        };
        let title = match status {
            StatusCode::NOT_FOUND => "Not found",
            StatusCode::CONFLICT => "Not possible now",
            _ => "Error",
        };
        Self {
            status,
            ..Self::new(title, base, content)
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
                    link rel="stylesheet" href={ "style.css?" (ASSETS) };
                    script src={ "page.js?" (ASSETS) } defer {}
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
                        form role="search" action="find" aria-label="All queues" {
                            input name="text" aria-label="Job id, key or group" placeholder="Job id, key or group" required;
                            button { "Find" }
                        }
                    }
                    main #content tabindex="-1" {
                        p #stale.notice.bad role="alert" hidden { "The last refresh failed, so this page is out of date." }
                        p #held.note hidden { "Not refreshing while you select or edit" }
                        div.title { h1 { (self.title) } (self.badge) }
                        (self.content)
                    }
                }
            }
        };
        (self.status, Html(reveal_bidi_controls(&page.0))).into_response()
    }
}

/// Returns how many bytes this markup takes in a finished page.
pub(super) fn html_len(markup: &Markup) -> usize {
    reveal_bidi_controls(&markup.0).len()
}

/// Spells out the characters that change the direction of the text after them, such as U+202E in a key.
///
/// Doing this to the finished page also covers users' text inside our own sentences. Attributes stay as they are,
/// because forms send them back. maud has escaped every `<` and `>` that isn't part of a tag.
fn reveal_bidi_controls(html: &str) -> String {
    let mut page = String::with_capacity(html.len());
    let mut is_in_tag = false;
    for next in html.chars() {
        is_in_tag = next == '<' || is_in_tag && next != '>';
        if !is_in_tag && matches!(next, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
            page += &format!("\\u{:04x}", u32::from(next));
        } else {
            page.push(next);
        }
    }
    page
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
        // Only an unknown path can be in a subfolder.
        _ if uri.path().matches('/').count() > 1 => {
            "../".repeat(uri.path().matches('/').count() - 1)
        }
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
        _ if error.is::<super::selection::Stale>() => StatusCode::CONFLICT,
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

/// Turns one of axum's bare or empty error responses into a page.
pub(super) fn as_page(response: Response, base: String) -> Response {
    let kind = response.headers().get(header::CONTENT_TYPE);
    let message = match response.status().as_u16() {
        _ if kind.is_some_and(|kind| kind.as_bytes().starts_with(b"text/html")) => return response,
        404 => "The dashboard has no such page.",
        405 => "This address belongs to a form. Use that form's button instead.",
        400 | 415 | 422 => "This form is incomplete or damaged. Reload its page and try again.",
        413 => "This form is too large.",
        _ => return response,
    };
    error_page(response.status(), base, message)
}

/// Links to a job that we have seen. If it finishes before the click, its page says so instead of answering 404.
pub(super) fn job_link(id: i64) -> String {
    format!("job?id={id}&seen")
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
