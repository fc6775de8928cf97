//! Validating URL query parameters. Unsupported ones produce a warning, and likely typos an error.

use sqlx_core::Url;

/// Parameters that the driver honours.
const DRIVER: &[&str] = &[
    "application_name",
    "dbname",
    "host",
    "hostaddr",
    "options",
    "password",
    "port",
    "sslcert",
    "sslkey",
    "sslmode",
    "sslrootcert",
    "statement-cache-capacity",
    "user",
];

/// Parameters that the engine honours, or does not need.
const ENGINE: &[&str] = &[
    "fallback_application_name",
    "pgbouncer",
    "requiressl",
    "session_pooler",
    "ssl",
];

/// Valid parameters for libpq or other clients. They have no effect here, but aren't typos.
const IGNORED: &str = "channel_binding client_encoding connect_timeout connectTimeout connection_limit \
     gssdelegation gssencmode gsslib keepalives keepalives_count keepalives_idle keepalives_interval \
     krbsrvname load_balance_hosts passfile pool pool_timeout require_auth requirepeer schema service \
     ssl_max_protocol_version ssl_min_protocol_version sslaccept sslcertmode sslcompression sslcrl \
     sslcrldir sslfactory sslidentity sslkeylogfile sslnegotiation sslpassword sslsni \
     statement_cache_size target_session_attrs tcp_user_timeout ApplicationName";

/// Decoded names and values, in URL order.
pub(super) struct Parameters(Vec<(String, String)>);

impl Parameters {
    /// Parses the parameters. Rejects likely typos, because a misspelt `sslmode` could disable
    /// encryption.
    pub(super) fn of(url: &Url, is_ambiguous: bool) -> Result<Self, String> {
        // An unescaped `?` turns the rest of a password into the query, which must not be logged.
        let may_be_secret =
            url.password().is_none() && url.query().is_some_and(|query| query.contains('@'));
        let mut parameters = Vec::new();
        let mut follows_password = false;
        for (name, value) in url.query_pairs() {
            let mut name = match &*name {
                "" => continue,
                "ssl-mode" => "sslmode",
                "ssl-root-cert" | "ssl-ca" => "sslrootcert",
                "ssl-cert" => "sslcert",
                "ssl-key" => "sslkey",
                name => name,
            };
            let lowercase = name.to_ascii_lowercase();
            let is_password = lowercase.starts_with("pass") || lowercase == "pwd";
            if !is_driver_parameter(name) && !known().any(|known| known == name) {
                let meant = similar(name);
                let may_end_login = name.contains('@');
                // The name may be part of a password, as in `password=a&b` or `password:a`.
                if is_ambiguous
                    || follows_password
                    || value.is_empty()
                    || name.contains([':', ' ', '='])
                {
                    name = "…";
                }
                let unknown = format!("it has the unknown parameter {name:?}");
                if let Some(meant) = meant {
                    return Err(format!("{unknown}; did you mean {meant}?"));
                }
                if may_be_secret || may_end_login {
                    return Err(unknown);
                }
            }
            follows_password |= is_password;
            if !(value.is_empty() && ["sslrootcert", "sslcert", "sslkey"].contains(&name)) {
                parameters.push((name.to_owned(), value.into_owned()));
            }
        }
        Ok(Self(parameters))
    }

    /// Returns the last value of a parameter.
    pub(super) fn get(&self, wanted: &str) -> Option<&str> {
        let found = self.0.iter().rfind(|(name, _)| name == wanted);
        found.map(|(_, value)| value.as_str())
    }

    pub(super) fn for_driver(&self) -> impl Iterator<Item = &(String, String)> {
        self.0.iter().filter(|(name, _)| is_driver_parameter(name))
    }

    pub(super) fn warn_of_ignored(&self) {
        for (name, _) in &self.0 {
            let advice = match name.as_str() {
                name if is_driver_parameter(name) || ENGINE.contains(&name) => continue,
                "channel_binding" => "authenticate the server with sslmode=verify-full",
                "connect_timeout" | "pool_timeout" => "set `PostgresOptions::acquire_timeout`",
                "connection_limit" => "set `PostgresOptions::pool`",
                "schema" => "set `PostgresOptions::schema`",
                _ => "remove it unless another client needs it",
            };
            warn_ignored(name, advice);
        }
    }
}

pub(super) fn warn_ignored(parameter: &str, advice: &str) {
    tracing::warn!(parameter, advice, "a URL parameter has no effect");
}

pub(super) fn is_driver_parameter(name: &str) -> bool {
    DRIVER.contains(&name) || name.starts_with("options[")
}

fn known() -> impl Iterator<Item = &'static str> {
    DRIVER
        .iter()
        .chain(ENGINE)
        .copied()
        .chain(IGNORED.split(' '))
}

/// Returns the parameter that `name` is probably a misspelling of.
fn similar(name: &str) -> Option<&'static str> {
    let name = name.split('[').next()?.to_ascii_lowercase();
    let nearest = known().min_by_key(|known| distance(&name, known))?;
    if distance(&name, nearest) <= 2 {
        return Some(nearest);
    }
    (name.contains("ssl") || name.contains("tls")).then_some("sslmode")
}

/// Returns the Levenshtein distance in bytes.
fn distance(from: &str, to: &str) -> usize {
    let mut row: Vec<_> = (0..=to.len()).collect();
    for old in from.bytes() {
        let mut diagonal = row[0];
        row[0] += 1;
        for (at, new) in to.bytes().enumerate() {
            let replaced = diagonal + usize::from(old != new);
            diagonal = row[at + 1];
            row[at + 1] = replaced.min(diagonal + 1).min(row[at] + 1);
        }
    }
    row[to.len()]
}
