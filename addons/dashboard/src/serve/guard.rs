//! Dashboard access control: token authentication, read-only mode, and protection against CSRF.

use std::sync::Arc;

use axum::Form;
use axum::extract::{OriginalUri, Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use maud::html;
use serde::Deserialize;

use super::credentials::Credentials;
use super::page::{HOME, Page, Params, RequestContext, as_page, base, error_page, link};
use super::widgets::sentence;
use super::{Dashboard, audit, bulk, credentials, metrics};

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
    let base = base(request.uri(), request.extensions(), request.headers());
    let response = match rejection(&dashboard, &request) {
        Some(rejection) => rejection,
        None if request.method() == Method::POST
            && is_write(&request)
            && request.uri().path() != "/login" =>
        {
            let response = audit::change(request, next).await;
            // The change may have fixed or caused a problem.
            dashboard.checks().invalidate();
            dashboard.history().invalidate();
            response
        }
        None => next.run(request).await,
    };
    let mut response = as_page(response, base);
    for (name, value) in SECURITY_HEADERS {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}

fn is_write(request: &Request) -> bool {
    !matches!(*request.method(), Method::GET | Method::HEAD)
        && request.uri().path().strip_prefix('/') != Some(bulk::COUNT)
}

fn rejection(dashboard: &Dashboard, request: &Request) -> Option<Response> {
    let headers = request.headers();
    let path = request.uri().path();
    let is_write = is_write(request);
    let base = base(request.uri(), request.extensions(), headers);
    let accepted = headers
        .get(header::ACCEPT)
        .and_then(|kinds| kinds.to_str().ok());
    let is_browser = accepted.is_some_and(|kinds| kinds.contains("text/html"));
    let forbid = |reason: &'static str| {
        if is_write {
            audit::refusal(audit::path(request), reason);
        }
        Some(match is_browser {
            true => error_page(StatusCode::FORBIDDEN, base.clone(), &sentence(reason)),
            false => (StatusCode::FORBIDDEN, reason).into_response(),
        })
    };
    if dashboard.opts.credentials.is_none() && !dashboard.opts.is_behind_own_login {
        return forbid(
            "the dashboard is closed: set `PageOpts::token`, or call `PageOpts::behind_own_login` \
             if your service authenticates every request to it",
        );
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
        return if is_write && is_browser {
            Some(login_page(
                base,
                None,
                Some("You are logged out, so nothing was changed."),
            ))
        } else if is_write || path == metrics::PATH {
            let scheme = [(header::WWW_AUTHENTICATE, "Bearer")];
            Some((StatusCode::UNAUTHORIZED, scheme, "the token is missing").into_response())
        } else {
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
    !matches!(name, "" | "login" | bulk::COUNT)
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'-'))
        && query.bytes().all(|byte| byte.is_ascii_graphic())
}

#[derive(Deserialize)]
pub(super) struct LoginQuery {
    next: Option<String>,
    /// The secret of a login link.
    code: Option<String>,
}

pub(super) async fn login_form(
    RequestContext { dashboard, base }: RequestContext,
    OriginalUri(uri): OriginalUri,
    method: Method,
    headers: HeaderMap,
    Params(query): Params<LoginQuery>,
) -> Response {
    if let Some(credentials) = &dashboard.opts.credentials
        && credentials.has_link()
    {
        // A link checker's `HEAD` request must not use up the link.
        let code = query.code.as_deref().filter(|_| method == Method::GET);
        return login_by_link(credentials, code, base, uri.path(), &headers);
    }
    login_page(base, query.next.as_deref(), None)
}

fn login_page(base: String, next: Option<&str>, refusal: Option<&str>) -> Response {
    let form = html! {
        @if let Some(refusal) = refusal { p.notice.bad role="alert" { (refusal) } }
        form.login method="post" action="login" {
            label for="token" { "Token" }
            input #token type="password" name="token" autocomplete="current-password" required autofocus;
            @if let Some(next) = next { input type="hidden" name="next" value=(next); }
            button type="submit" { "Show" }
        }
    };
    let status = refusal.map_or(StatusCode::OK, |_| StatusCode::UNAUTHORIZED);
    (status, Page::new("Token", base, form)).into_response()
}

/// Exchanges the link's code for the cookie. The redirect takes the code out of the address bar.
fn login_by_link(
    credentials: &Credentials,
    code: Option<&str>,
    base: String,
    path: &str,
    headers: &HeaderMap,
) -> Response {
    let to_home = Redirect::to(&format!("{base}{HOME}"));
    if code.is_some_and(|code| credentials.redeem(code)) {
        audit::login(path);
        let cookie = [(header::SET_COOKIE, credentials.cookie(headers))];
        return (cookie, to_home).into_response();
    }
    if credentials.admit(headers) {
        return to_home.into_response();
    }
    if code.is_some() {
        audit::wrong_token(path);
    }
    let advice = html! {
        p {
            "Log in with the link that " code { "alkstore serve" } " printed. It works only once, so if it \
             has been used, restart the command. To share the dashboard, start it with " code { "--token" } "."
        }
    };
    (StatusCode::UNAUTHORIZED, Page::new("Log in", base, advice)).into_response()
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
    let to_page = Redirect::to(&format!("{base}{}", next.unwrap_or(HOME)));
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
            login_page(base, next, Some("The token is wrong. Please try again."))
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
