//! Dashboard access control: token authentication, read-only mode, and protection against CSRF and
//! DNS rebinding.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Form;
use axum::extract::{OriginalUri, Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use maud::html;
use serde::Deserialize;

use super::page::{HOME, Page, Params, RequestContext, base, link};
use super::{Dashboard, audit, credentials, metrics};

/// Security headers. They stop the dashboard from loading external resources or being framed.
const SECURITY_HEADERS: [(header::HeaderName, &str); 5] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; \
         form-action 'self'; base-uri 'self'; frame-ancestors 'none'",
    ),
    (header::X_FRAME_OPTIONS, "DENY"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    // With `no-referrer`, browsers would submit our own forms with `Origin: null`, which
    // `is_same_origin` doesn't accept.
    (header::REFERRER_POLICY, "same-origin"),
    (header::CACHE_CONTROL, "no-store"),
];

/// Middleware that rejects unauthenticated requests, cross-site writes, and writes in read-only
/// mode.
pub(super) async fn check(
    State(dashboard): State<Arc<Dashboard>>,
    request: Request,
    next: Next,
) -> Response {
    let mut response = match rejection(&dashboard, &request) {
        Some(rejection) => rejection,
        None if request.method() == Method::POST && request.uri().path() != "/login" => {
            let response = audit::change(request, next).await;
            // The change may have fixed or caused a problem.
            dashboard.checks().invalidate();
            dashboard.history().invalidate();
            response
        }
        None => next.run(request).await,
    };
    for (name, value) in SECURITY_HEADERS {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}

fn rejection(dashboard: &Dashboard, request: &Request) -> Option<Response> {
    let headers = request.headers();
    let path = request.uri().path();
    let is_write = request.method() != Method::GET && request.method() != Method::HEAD;
    let forbid = |reason: &'static str| {
        if is_write {
            audit::refusal(audit::path(request), reason);
        }
        Some((StatusCode::FORBIDDEN, reason).into_response())
    };
    if dashboard.opts.only_local {
        // A proxy may rewrite `Host` to the loopback address, and pass on requests from anywhere.
        if is_forwarded(headers) {
            return forbid(
                "behind a proxy, `alkstore serve` needs a token: set one with --token or ALKSTORE_TOKEN",
            );
        }
        // Prevent DNS rebinding, where another site points its own hostname at this machine.
        if !has_loopback_host(headers) {
            return forbid(
                "use the address printed by `alkstore serve`, or set a token with --token",
            );
        }
    }
    if is_write && !is_same_origin(headers) {
        return forbid(
            "cross-site requests are not allowed; behind a proxy, make it pass on the browser's Host header",
        );
    }
    if path == "/login" {
        return None;
    }
    if (dashboard.opts.credentials.as_ref()).is_some_and(|credentials| !credentials.admit(headers))
    {
        if credentials::tokens(headers).next().is_some() {
            audit::wrong_token(audit::path(request));
        } else if is_write {
            audit::refusal(audit::path(request), "not logged in");
        }
        return if is_write || path == metrics::PATH {
            let scheme = [(header::WWW_AUTHENTICATE, "Bearer")];
            Some((StatusCode::UNAUTHORIZED, scheme, "the token is missing").into_response())
        } else {
            let base = base(request.uri(), request.extensions(), headers);
            let requested = request.uri().path_and_query();
            let next = requested.and_then(|page| page.as_str().strip_prefix('/'));
            let login = match next.filter(|next| is_own_page(next)) {
                Some(next) => link("login", &[("next", next)]),
                None => "login".to_owned(),
            };
            Some(Redirect::to(&(base + &login)).into_response())
        };
    }
    if is_write && !dashboard.opts.allow_changes {
        return forbid("the dashboard is read-only: start it with --allow-changes");
    }
    None
}

fn is_forwarded(headers: &HeaderMap) -> bool {
    (headers.keys())
        .any(|name| name == header::FORWARDED || name.as_str().starts_with("x-forwarded-"))
}

fn has_loopback_host(headers: &HeaderMap) -> bool {
    let host = headers
        .get(header::HOST)
        .and_then(|host| host.to_str().ok())
        .unwrap_or_default();
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let address = name
        .trim_start_matches('[')
        .trim_end_matches(']')
        .parse::<IpAddr>();
    name == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

/// The CSRF check. Browsers send `Sec-Fetch-Site` or `Origin`. A request with neither is allowed,
/// because it comes from a non-browser client, which another site can't control.
fn is_same_origin(headers: &HeaderMap) -> bool {
    let text = |name| {
        headers
            .get(name)
            .and_then(|value: &HeaderValue| value.to_str().ok())
    };
    if let Some(site) = text(header::HeaderName::from_static("sec-fetch-site")) {
        return site == "same-origin" || site == "none";
    }
    let host = text(header::HOST).unwrap_or_default();
    text(header::ORIGIN).is_none_or(|origin| {
        origin
            .split_once("://")
            .is_some_and(|(_, origin)| origin == host)
    })
}

/// Returns whether a login may redirect to `next`, which anyone can put in a link. All our pages are in one
/// folder. A relative URL whose path has only letters and hyphens stays in that folder, wherever it is mounted.
fn is_own_page(next: &str) -> bool {
    let (name, query) = next.split_once('?').unwrap_or((next, ""));
    !matches!(name, "" | "login")
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'-'))
        && query.bytes().all(|byte| byte.is_ascii_graphic())
}

#[derive(Deserialize)]
pub(super) struct LoginQuery {
    next: Option<String>,
}

pub(super) async fn login_form(
    RequestContext { base, .. }: RequestContext,
    Params(query): Params<LoginQuery>,
) -> Page {
    let form = html! {
        form.login method="post" action="login" {
            label for="token" { "Token" }
            input #token type="password" name="token" autocomplete="current-password" required autofocus;
            @if let Some(next) = query.next { input type="hidden" name="next" value=(next); }
            button type="submit" { "Show" }
        }
    };
    Page::new("Token", base, form)
}

#[derive(Deserialize)]
pub(super) struct Login {
    token: String,
    /// The page that the visitor asked for, relative to the dashboard.
    next: Option<String>,
}

pub(super) async fn login(
    RequestContext { dashboard, base }: RequestContext,
    OriginalUri(uri): OriginalUri,
    headers: HeaderMap,
    Form(login): Form<Login>,
) -> Response {
    let next = login.next.as_deref().filter(|next| is_own_page(next));
    let to_page = Redirect::to(&(base + next.unwrap_or(HOME)));
    match &dashboard.opts.credentials {
        None => to_page.into_response(),
        Some(credentials) if credentials.is_token(login.token.as_bytes()) => {
            audit::login(uri.path());
            (
                [(header::SET_COOKIE, credentials.cookie(&headers))],
                to_page,
            )
                .into_response()
        }
        Some(_) => {
            audit::wrong_token(uri.path());
            (StatusCode::UNAUTHORIZED, "the token is wrong").into_response()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let pairs = pairs.iter().map(|(name, value)| {
            let name = header::HeaderName::from_static(name);
            (name, HeaderValue::from_static(value))
        });
        pairs.collect()
    }

    #[test]
    fn only_names_of_this_machine_are_local() {
        for host in ["localhost:8080", "127.0.0.1", "[::1]:80", "localhost"] {
            assert!(has_loopback_host(&headers(&[("host", host)])), "{host}");
        }
        for host in [
            "",
            "evil.example:8080",
            "10.0.0.1:8080",
            "localhost.evil.example",
        ] {
            assert!(!has_loopback_host(&headers(&[("host", host)])), "{host}");
        }
    }

    #[test]
    fn changes_come_from_the_page_itself() {
        let host = ("host", "localhost:8080");
        let own = [
            ("sec-fetch-site", "same-origin"),
            ("origin", "http://localhost:8080"),
        ];
        for own in own {
            assert!(is_same_origin(&headers(&[host, own])), "{own:?}");
        }
        let foreign = [
            ("sec-fetch-site", "cross-site"),
            ("origin", "http://evil.example"),
            ("origin", "null"),
        ];
        for foreign in foreign {
            assert!(!is_same_origin(&headers(&[host, foreign])), "{foreign:?}");
        }
        assert!(is_same_origin(&headers(&[host])), "no browser has sent it");
    }
}
