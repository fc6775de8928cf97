//! Reading the CLI's output and the dashboard's pages.

use axum::Router;
use axum::body::to_bytes;

use crate::outage_pages::{location, submit};
use crate::site::{shows, values};

#[track_caller]
pub(super) fn assert_says(text: &str, words: &str) {
    let text = crate::support::without_urls(text);
    assert!(text.contains(words), "no {words:?} in: {text}");
}

#[track_caller]
pub(super) fn assert_omits(text: &str, words: &str) {
    let text = crate::support::without_urls(text);
    assert!(!text.contains(words), "unexpected {words:?} in: {text}");
}

/// Checks for `N skipped: REASON (job 4, job 5)` with exactly these jobs, followed by more text.
#[track_caller]
pub(super) fn assert_skips(text: &str, ids: &[i64], part_of_reason: &str) {
    let names = Vec::from_iter(ids.iter().map(|id| format!("job {id}"))).join(", ");
    let (before, advice) = text.split_once(&format!(" ({names})")).unwrap_or_default();
    let (before, reason) = before.rsplit_once(" skipped: ").unwrap_or_default();
    assert!(
        before.ends_with(&ids.len().to_string()) && reason.contains(part_of_reason),
        "{names} not skipped for {part_of_reason:?} in: {text}"
    );
    assert!(advice.contains(char::is_alphabetic), "no advice in: {text}");
}

/// Removes a page's markup, so that it reads like the CLI's output.
pub(super) fn visible_text(page: &str) -> String {
    let page = page.replace("<code>", "`").replace("</code>", "`");
    let texts = page
        .split('<')
        .filter_map(|tag| Some(tag.split_once('>')?.1));
    String::from_iter(texts).replace("&quot;", "\"")
}

/// Submits a form, and returns the page that a browser would show next.
pub(super) async fn press(site: &Router, path: &str, fields: &[(&str, &str)]) -> String {
    let response = submit(site, path, fields).await;
    let status = response.status();
    if status.is_redirection() {
        return shows(site, &location(&response), &[]).await;
    }
    let body = to_bytes(response.into_body(), usize::MAX).await;
    let page = String::from_utf8_lossy(&body.expect("a body")).into_owned();
    assert!(status.is_success(), "{path}: {page}");
    page
}

/// Returns the target of the form that confirms or continues a bulk change.
pub(super) fn next_request(page: &str) -> Option<String> {
    let targets = values(page, "method=\"post\" action=\"");
    targets.first().map(|target| format!("/{target}"))
}
