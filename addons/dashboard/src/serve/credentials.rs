//! The dashboard's token, and the cookie that stands for it after a login.
//!
//! A browser sends a cookie to every port of its host, so other applications may see it. The cookie
//! therefore holds a keyed hash of the token, which can't be used to log in or as a bearer token. Its
//! name is another such hash, so that two dashboards don't overwrite each other's cookie.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::{HeaderMap, HeaderValue, header};
use cookie::Cookie;
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;
use subtle::ConstantTimeEq as _;

#[derive(Clone)]
pub(super) struct Credentials {
    token: String,
    cookie_name: String,
    cookie_value: String,
    link: Option<Arc<Link>>,
}

/// The secret of a login link. It works only once, because terminals and browsers keep the links that they have seen.
struct Link {
    code: String,
    is_used: AtomicBool,
}

impl Credentials {
    pub(super) fn new(token: &str) -> Self {
        // A token that was read from a file often ends in a newline.
        let token = token.trim_start_matches('\u{feff}').trim().to_owned();
        let hash = |purpose: &str| {
            #[allow(clippy::expect_used, reason = "HMAC takes a key of any length")]
            let mac = Hmac::<Sha256>::new_from_slice(token.as_bytes()).expect("any key is valid");
            hex::encode(mac.chain_update(purpose).finalize().into_bytes())
        };
        Self {
            cookie_name: format!("alkstore_{}", &hash("alkstore cookie name")[..16]),
            cookie_value: hash("alkstore cookie value"),
            token,
            link: None,
        }
    }

    pub(super) fn with_link(token: &str, code: &str) -> Self {
        let link = Link {
            code: code.to_owned(),
            is_used: AtomicBool::new(false),
        };
        Self {
            link: Some(Arc::new(link)),
            ..Self::new(token)
        }
    }

    /// Returns whether visitors log in with a link, instead of the token.
    pub(super) fn has_link(&self) -> bool {
        self.link.is_some()
    }

    /// Returns `true` the first time that it is given the link's code.
    pub(super) fn redeem(&self, code: &str) -> bool {
        self.link.as_ref().is_some_and(|link| {
            self.matches(code.as_bytes(), &link.code) && !link.is_used.swap(true, Ordering::Relaxed)
        })
    }

    pub(super) fn is_token(&self, given: &[u8]) -> bool {
        str::from_utf8(given).is_ok_and(|given| self.matches(given.trim().as_bytes(), &self.token))
    }

    /// Either credential suffices, because a proxy may add a bearer token of its own.
    pub(super) fn admit(&self, headers: &HeaderMap) -> bool {
        tokens(headers).any(|given| self.is_token(given))
            || cookies(headers).any(|cookie| {
                cookie.name() == self.cookie_name
                    && self.matches(cookie.value().as_bytes(), &self.cookie_value)
            })
    }

    /// Returns the `Set-Cookie` value for a login. It has no `Path`, so the browser limits it to the
    /// login's folder, even if a proxy hides that folder from us.
    ///
    /// `Lax` keeps the user logged in on a link from another site. That is safe only as long as no `GET`
    /// changes any data.
    pub(super) fn cookie(&self, login: &HeaderMap) -> String {
        let secure = if is_https(login) { "; Secure" } else { "" };
        let (name, value) = (&self.cookie_name, &self.cookie_value);
        format!("{name}={value}; HttpOnly; SameSite=Lax{secure}")
    }

    /// Compares in constant time, so that timing doesn't reveal how much matched. With an empty token
    /// nothing matches, since anyone could guess it.
    fn matches(&self, given: &[u8], expected: &str) -> bool {
        !self.token.is_empty() && given.ct_eq(expected.as_bytes()).into()
    }
}

/// Returns the bearer tokens of a request.
pub(super) fn tokens(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let values = headers.get_all(header::AUTHORIZATION).into_iter();
    values.filter_map(|value| {
        let (scheme, token) = value.as_bytes().split_at_checked("Bearer ".len())?;
        scheme.eq_ignore_ascii_case(b"Bearer ").then_some(token)
    })
}

/// HTTP/2 may send a header for each cookie, and other applications' cookies needn't be ASCII.
fn cookies(headers: &HeaderMap) -> impl Iterator<Item = Cookie<'_>> {
    let lines = headers.get_all(header::COOKIE).into_iter();
    lines.flat_map(|line| Cookie::split_parse(String::from_utf8_lossy(line.as_bytes())).flatten())
}

fn is_https(headers: &HeaderMap) -> bool {
    // Behind several proxies, the browser's protocol comes first.
    let says_https = |value: &HeaderValue| {
        (value.as_bytes().get(..5)).is_some_and(|start| start.eq_ignore_ascii_case(b"https"))
    };
    ["origin", "x-forwarded-proto"]
        .iter()
        .any(|&name| headers.get(name).is_some_and(says_https))
}
