//! The audit log: one event for each change, login and wrong token. It has no job data.

use alkstore_diagnosis::output::truncate;
use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::{FromRequest as _, OriginalUri, Request};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

const TARGET: &str = "alkstore_dashboard::audit";

/// The fields that say what a form changes. Others, such as a filter or a signal's value, may be job data.
const LOGGED_FIELDS: [&str; 8] = [
    "queue", "id", "jobs", "action", "state", "step", "name", "change",
];
/// Room for the ids of a full page of selected jobs.
const MAX_FIELDS_CHARS: usize = 2000;

/// Includes the prefix of a mounted router, which tells one dashboard from another.
pub(super) fn path(request: &Request) -> &str {
    let original = request.extensions().get::<OriginalUri>();
    original.map_or(request.uri(), |uri| &uri.0).path()
}

pub(super) fn login(path: &str) {
    tracing::info!(target: TARGET, path, "dashboard login");
}

pub(super) fn refusal(path: &str, reason: &str) {
    tracing::warn!(target: TARGET, path, reason, "dashboard change refused");
}

pub(super) fn wrong_token(path: &str) {
    tracing::warn!(target: TARGET, path, "wrong token for the dashboard");
}

/// Runs a request that may change something, and logs it.
pub(super) async fn change(request: Request, next: Next) -> Response {
    let mut entry = Entry {
        path: path(&request).to_owned(),
        fields: String::new(),
        status: None,
        count: None,
    };
    let (parts, body) = request.into_parts();
    // This applies the same size limit as the handler's `Form`.
    let form = match Bytes::from_request(Request::from_parts(parts.clone(), body), &()).await {
        Ok(form) => form,
        Err(rejection) => {
            entry.status = Some(rejection.status().as_u16());
            return rejection.into_response();
        }
    };
    entry.fields = fields(parts.uri.query().unwrap_or_default().as_bytes(), &form);
    let response = next.run(Request::from_parts(parts, Body::from(form))).await;
    entry.status = Some(response.status().as_u16());
    // If the body isn't the form that we expect, a piece of a payload can look like one of our fields.
    if matches!(entry.status, Some(400 | 404 | 405 | 415 | 422)) {
        entry.fields.clear();
    }
    entry.count = response.extensions().get().map(|Changed(count)| *count);
    response
}

/// Other fields are only counted. Even their names could be job data, if the body isn't really a form.
fn fields(query: &[u8], form: &[u8]) -> String {
    let (logged, hidden): (Vec<_>, Vec<_>) = form_urlencoded::parse(query)
        .chain(form_urlencoded::parse(form))
        .filter(|(name, value)| name != "back" && !value.is_empty())
        .partition(|(name, _)| LOGGED_FIELDS.contains(&&**name));
    let mut fields = form_urlencoded::Serializer::new(String::new());
    fields.extend_pairs(logged);
    if !hidden.is_empty() {
        fields.append_pair("hidden", &hidden.len().to_string());
    }
    truncate(&fields.finish(), MAX_FIELDS_CHARS)
}

#[derive(Clone, Copy)]
struct Changed(u64);

/// Tells the log how much this request has changed.
pub(super) fn counted(count: u64, response: impl IntoResponse) -> Response {
    (Extension(Changed(count)), response).into_response()
}

/// Logs when it is dropped, because a change can take effect even if the client disconnects first.
struct Entry {
    path: String,
    fields: String,
    status: Option<u16>,
    count: Option<u64>,
}

impl Drop for Entry {
    fn drop(&mut self) {
        tracing::info!(
            target: TARGET,
            path = self.path,
            fields = self.fields,
            status = self.status,
            count = self.count,
            "dashboard change"
        );
    }
}
