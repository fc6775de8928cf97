//! Validating URL query parameters. Ignored ones produce a warning, and likely typos an error.

use sqlx_core::Url;

use super::search_path;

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
const ENGINE: &[&str] = &["fallback_application_name", "pgbouncer", "session_pooler"];

/// Other clients' parameters that can ask for protection, which [`tls`](super::tls) honours or refuses.
const PROTECTION: &[&str] = &[
    "channel_binding",
    "gssencmode",
    "require_auth",
    "requirepeer",
    "requiressl",
    "ssl",
    "ssl_min_protocol_version",
    "sslaccept",
    "sslcertmode",
    "sslcrl",
    "sslcrldir",
    "sslfactory",
    "sslnegotiation",
];

/// Valid parameters for libpq or other clients. They have no effect here, but aren't typos.
const IGNORED: &str = "client_encoding connect_timeout connectTimeout connection_limit \
     gssdelegation gsslib keepalives keepalives_count keepalives_idle keepalives_interval \
     krbsrvname load_balance_hosts passfile pool pool_timeout schema service \
     ssl_max_protocol_version sslcompression sslidentity sslkeylogfile sslpassword sslsni \
     statement_cache_size target_session_attrs tcp_user_timeout ApplicationName";

#[derive(Default)]
pub(super) struct Parameters {
    /// Decoded names and values, in URL order.
    pairs: Vec<(String, String)>,
    /// The first unusual schema that another client's parameter names.
    pub(super) schema: Option<String>,
}

impl Parameters {
    /// Stands for a URL of which we only know that it has an `sslmode`.
    pub(super) fn with_mode() -> Self {
        Self {
            pairs: vec![("sslmode".to_owned(), String::new())],
            schema: None,
        }
    }

    /// Parses the parameters. Rejects likely typos, because a misspelt `sslmode` could disable
    /// encryption.
    pub(super) fn of(url: &Url) -> Result<Self, String> {
        // An unescaped `?` turns the rest of a password into the query, which must not be logged.
        let may_be_secret =
            url.password().is_none() && url.query().is_some_and(|query| query.contains('@'));
        let mut parameters = Vec::new();
        let mut schema = None;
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
            if schema.is_none() && !is_driver_parameter(name) && is_schema_parameter(name) {
                // The value may be the rest of the password.
                let shown = |schema| {
                    if follows_password {
                        "…".to_owned()
                    } else {
                        schema
                    }
                };
                schema = search_path::in_path(&value).map(shown);
            }
            let lowercase = name.to_ascii_lowercase();
            let is_password = lowercase.starts_with("pass") || lowercase == "pwd";
            if !is_driver_parameter(name) && !known().any(|known| known == name) {
                let meant = similar(name);
                let may_end_login = name.contains('@');
                // The name may be part of a password, as in `password=a&b` or `password:a`.
                if follows_password || value.is_empty() || name.contains([':', ' ', '=']) {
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
        let values = parameters.iter().map(|(name, value)| (&**name, &**value));
        let others = [("", url.path()), ("", url.fragment().unwrap_or_default())];
        if let Some(name) = values.chain(others).find_map(misplaced) {
            return Err(format!(
                "its {name} is inside another part, and would be ignored: put `?` before the \
                 first parameter, and `&` before each other one"
            ));
        }
        Ok(Self {
            pairs: parameters,
            schema,
        })
    }

    /// Returns the last value of a parameter.
    pub(super) fn get(&self, wanted: &str) -> Option<&str> {
        let found = self.pairs.iter().rfind(|(name, _)| name == wanted);
        found.map(|(_, value)| value.as_str())
    }

    pub(super) fn for_driver(&self) -> impl Iterator<Item = &(String, String)> {
        self.pairs
            .iter()
            .filter(|(name, _)| is_driver_parameter(name))
    }

    pub(super) fn warn_of_ignored(&self) {
        for (name, _) in &self.pairs {
            let advice = match name.as_str() {
                name if is_driver_parameter(name) || ENGINE.contains(&name) => continue,
                name if PROTECTION.contains(&name) => continue,
                "connect_timeout" | "pool_timeout" => {
                    "a service can set `PostgresOptions::acquire_timeout`"
                }
                "connection_limit" => "a service can set `PostgresOptions::pool`",
                _ => "remove it unless another client needs it",
            };
            tracing::warn!(parameter = name, advice, "a URL parameter has no effect");
        }
    }
}

/// Finds a parameter for protection or a schema that a wrong separator has made part of `owner`'s value,
/// as in `connect_timeout=10?sslmode=require`. The result never quotes the text, which may be a password.
fn misplaced((owner, text): (&str, &str)) -> Option<&'static str> {
    let is_separator = |letter: char| !(letter.is_ascii_alphanumeric() || "_-.".contains(letter));
    let text = text.to_ascii_lowercase().replace("%20", " ");
    let text = text.replace("%3d", "=").replace("]=", "=");
    let (before_last, _) = text.rsplit_once('=')?;
    let mut names = (before_last.split('=')).filter_map(|part| part.rsplit(is_separator).next());
    names.find_map(|name| {
        let name = name.replace('-', "");
        let mut protections = PROTECTION.iter().chain(&["sslmode", "sslrootcert"]);
        // `options` is the right place for a search path.
        let is_schema = is_schema_parameter(&name) && !owner.starts_with("options");
        let protection = protections.find(|known| **known == name).copied();
        protection.or(is_schema.then_some("schema"))
    })
}

/// Recognizes names such as Prisma's `schema`, JDBC's `currentSchema` and Rails's `schema_search_path`.
/// The test is broad, because missing one opens the wrong store, whereas a false match only asks for a choice.
fn is_schema_parameter(name: &str) -> bool {
    let name = name.to_ascii_lowercase().replace(['_', '-', ' '], "");
    name.contains("schema") || name.contains("searchpath")
}

pub(super) fn is_driver_parameter(name: &str) -> bool {
    DRIVER.contains(&name) || name.starts_with("options[")
}

fn known() -> impl Iterator<Item = &'static str> {
    DRIVER
        .iter()
        .chain(ENGINE)
        .chain(PROTECTION)
        .copied()
        .chain(IGNORED.split(' '))
}

/// Returns the parameter that `name` is probably a misspelling of.
fn similar(name: &str) -> Option<&'static str> {
    let name = name.split('[').next()?.to_ascii_lowercase();
    let nearest = known().min_by_key(|known| strsim::levenshtein(&name, known))?;
    if strsim::levenshtein(&name, nearest) <= 2 {
        return Some(nearest);
    }
    let is_about_tls = ["ssl", "tls", "encrypt"]
        .iter()
        .any(|word| name.contains(word));
    is_about_tls.then_some("sslmode")
}
