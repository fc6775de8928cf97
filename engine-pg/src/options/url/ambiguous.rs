//! URLs whose password may have been parsed as something else.
//!
//! In `postgres://app:12/34@db`, either the password is `12/34` or the database is `34@db`. We refuse such
//! a URL, because connection errors quote the host, role and database.

use sqlx_core::Url;

use super::parameters::is_driver_parameter;

pub(super) const ADVICE: &str = "details are hidden because they could show the password: write \
    `postgres://role:password@host:port/database?name=value&name=value`, and percent-encode any \
    `/`, `?`, `#`, `@` or `=` within a part";

pub(super) fn is_ambiguous(url: &Url) -> bool {
    let sets_password = |text: &str| {
        let text = text.to_ascii_lowercase().replace("%3d", "=");
        let text = text.replace("%20", "").replace(' ', "");
        text.contains("password=") || text.contains("pwd=")
    };
    let (role, host) = (url.username(), url.host_str().unwrap_or_default());
    // `options` may contain a server setting such as `app.password=x`.
    let mut others = url
        .query_pairs()
        .filter(|(name, _)| !name.ends_with("password") && !name.starts_with("options"));
    let parts = [role, host, url.path(), url.fragment().unwrap_or_default()];
    if parts.into_iter().any(sets_password) || others.any(|(_, value)| sets_password(&value)) {
        return true;
    }
    let has_at_after_host = url.path().contains('@')
        || url.fragment().is_some_and(|text| text.contains('@'))
        || (url.query().unwrap_or_default().split('&'))
            .filter_map(|pair| pair.split_once('='))
            .any(|(name, value)| !is_driver_parameter(name) && value.contains('@'));
    // A password starts at the `:` after the scheme's, or at that one if the "scheme" is the role `postgres`.
    let before_at = url.as_str().rsplit_once('@').unwrap_or_default().0;
    has_at_after_host && (before_at.matches(':').count() > 1 || !url.has_authority())
}
