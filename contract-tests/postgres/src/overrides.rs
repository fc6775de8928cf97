//! Keeping libpq's variables, which a shell may have set for another server, away from a private one.

use std::env;

use crate::cluster::Cluster;

/// Each variable, and the URL parameter that undoes it. The URL itself has the host, port, user and database.
const OVERRIDES: [(&str, &str); 16] = [
    ("PGHOSTADDR", "hostaddr=127.0.0.1"),
    ("PGCHANNELBINDING", "channel_binding=disable"),
    ("PGGSSENCMODE", "gssencmode=disable"),
    ("PGREQUIREAUTH", "require_auth="),
    ("PGREQUIREPEER", "requirepeer="),
    ("PGSSLCERTMODE", "sslcertmode=disable"),
    ("PGSSLNEGOTIATION", "sslnegotiation=postgres"),
    // The value `system` would demand TLS.
    ("PGSSLROOTCERT", "sslrootcert=none&sslmode=disable"),
    ("PGSSLMODE", "sslmode=disable"),
    ("PGREQUIRESSL", "sslmode=disable"),
    ("PGSERVICE", "sslmode=disable"),
    ("PGSSLCERT", "sslmode=disable"),
    ("PGSSLKEY", "sslmode=disable"),
    ("PGSSLCRL", "sslmode=disable"),
    ("PGSSLCRLDIR", "sslmode=disable"),
    ("PGSSLMINPROTOCOLVERSION", "sslmode=disable"),
];

/// Returns a URL's query. Without such variables it is empty, so that callers can append their own.
pub(super) fn query(cluster: &Cluster) -> String {
    let set = OVERRIDES
        .iter()
        .filter(|(variable, _)| env::var_os(variable).is_some());
    let mut parameters = Vec::from_iter(set.map(|(_, parameter)| (*parameter).to_owned()));
    parameters.dedup();
    // sqlx sends `PGOPTIONS` in any case, so we follow each of its settings with the server's own value.
    for option in env::var("PGOPTIONS").unwrap_or_default().split_whitespace() {
        if let Some((name, _)) = option.split_once('=') {
            let name = name
                .trim_start_matches("-c")
                .trim_start_matches("--")
                .replace('-', "_");
            let option = format!("-c{name}={}", cluster.setting(&name).replace(' ', "\\ "));
            let encoded = String::from_iter(form_urlencoded::byte_serialize(option.as_bytes()));
            parameters.push(format!("options={encoded}"));
        }
    }
    let separator = if parameters.is_empty() { "" } else { "?" };
    format!("{separator}{}", parameters.join("&"))
}
