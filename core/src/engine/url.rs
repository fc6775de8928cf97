//! Reading and redacting URLs.

/// Returns the part of a URL before the first `:`, or an empty string if `target` isn't a URL.
///
/// A single letter is treated as a Windows drive. Compare the result case-insensitively.
///
/// ```
/// use alkstore::engine::scheme;
///
/// assert_eq!(scheme("postgres://app@db/app"), "postgres");
/// assert_eq!(scheme("data/app.db"), "");
/// ```
#[must_use]
pub fn scheme(target: &str) -> &str {
    let Some((before, _)) = target.split_once(':') else {
        return "";
    };
    let of_scheme = |byte: u8| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte);
    let is_scheme = before.len() > 1
        && before.starts_with(|first: char| first.is_ascii_alphabetic())
        && before.bytes().all(of_scheme);
    if is_scheme { before } else { "" }
}

/// Redacts a URL for error messages, keeping only the scheme, host and path.
///
/// If reserved characters in the password make it unclear where the credentials end, only the
/// scheme is kept. Other connection strings, such as `host=db password=secret`, are hidden entirely.
///
/// ```
/// use alkstore::engine::without_login;
///
/// assert_eq!(without_login("postgres://app:secret@db/app?ssl=x"), "postgres://…@db/app");
/// assert_eq!(without_login("postgres://app:se?cret@db/app"), "postgres://…");
/// ```
#[must_use]
#[doc(alias = "redact")]
pub fn without_login(url: &str) -> String {
    let scheme = scheme(url);
    let after_scheme = url[scheme.len()..].strip_prefix("://");
    let rest = after_scheme.unwrap_or(url);
    let (address, parameters) = rest.split_once(['?', '#']).unwrap_or((rest, ""));
    let (login, location) = match address.split_once('@') {
        Some((_, location)) if after_scheme.is_some() => ("…@", location),
        _ => ("", address),
    };
    let is_unclear = address.contains('=') || parameters.contains('@') || !is_location(location);
    let prefix = &url[..url.len() - rest.len()];
    if is_unclear {
        format!("{prefix}…")
    } else {
        format!("{prefix}{login}{location}")
    }
}

/// Returns whether `text` is only a host or a path, so that each `:` belongs to a port, an IPv6
/// address or a Windows drive.
fn is_location(text: &str) -> bool {
    let after_ipv6 = text.strip_prefix('[').and_then(|text| text.split_once(']'));
    let rest = after_ipv6.map_or(text, |(_, rest)| rest);
    let is_port_or_drive = |(before, after): (&str, &str)| {
        let port = after.split('/').next().unwrap_or_default();
        let is_drive = before.len() == 1 && after.starts_with(['/', '\\']);
        (is_drive || port.parse::<u16>().is_ok()) && !after.contains(':')
    };
    !text.contains('@') && rest.split_once(':').is_none_or(is_port_or_drive)
}
