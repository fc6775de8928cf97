//! Turns a URL's and the environment's requests for protection into a TLS mode.
//!
//! Clients have many ways to ask for protection, and sqlx knows few of them. Ignoring one would send the
//! password and the jobs in plain text. So each request either raises the mode, or is refused.

use std::fs::File;

use alkstore::Error;
use sqlx::postgres::{PgConnectOptions, PgSslMode};

use super::parameters::Parameters;

/// What sqlx can't enforce: the parameter, libpq's variable, and the values that demand nothing more than we do.
const UNSUPPORTED: [(&str, &str, &[&str]); 7] = [
    ("gssencmode", "PGGSSENCMODE", &["disable", "prefer"]),
    ("require_auth", "PGREQUIREAUTH", &[]),
    ("requirepeer", "PGREQUIREPEER", &[]),
    ("sslcertmode", "PGSSLCERTMODE", &["disable", "allow"]),
    ("sslcrl", "PGSSLCRL", &[]),
    ("sslcrldir", "PGSSLCRLDIR", &[]),
    // rustls supports nothing older than 1.2.
    (
        "ssl_min_protocol_version",
        "PGSSLMINPROTOCOLVERSION",
        &["tlsv1", "tlsv1.1", "tlsv1.2"],
    ),
];

/// A setting that needs at least a certain mode.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Request {
    setting: &'static str,
    mode: PgSslMode,
}

impl Request {
    /// Adds this setting to a TLS error, since the URL doesn't show the mode.
    pub(crate) fn explain(self, error: Error) -> Error {
        let needs = match self.mode {
            PgSslMode::VerifyFull => {
                "sslmode=verify-full, so the server needs TLS and a trusted certificate: if it has \
                 its own certificate authority, set sslrootcert"
            }
            PgSslMode::VerifyCa => {
                "sslmode=verify-ca, so the server needs TLS and a certificate from that authority"
            }
            _ => "sslmode=require, so the server needs TLS",
        };
        Error::database(format!("{} is read as {needs}", self.setting), error)
    }
}

/// Sets the mode and the root certificates, and returns the request that has raised the mode, if any.
/// Fails if a request can't be honoured, or a file cannot be read.
pub(super) fn configure(
    mut options: PgConnectOptions,
    parameters: &Parameters,
) -> Result<(PgConnectOptions, Option<Request>), String> {
    refuse_unsupported(parameters)?;
    let has_own_mode = parameters.get("sslmode").is_some();
    if !has_own_mode {
        check_mode_variable()?;
    }
    let stated = options.get_ssl_mode();
    let is_disabled = matches!(stated, PgSslMode::Disable);
    let root = setting(parameters, "sslrootcert", "PGSSLROOTCERT");

    let mut requests = requests(parameters)?;
    if has_own_mode && is_disabled {
        if let Some(Request { setting, .. }) = requests.first() {
            return Err(format!("sslmode=disable contradicts {setting}: remove one"));
        }
    } else if !has_own_mode && variable("PGREQUIRESSL").is_some_and(|value| value.starts_with('1'))
    {
        let (setting, mode) = ("PGREQUIRESSL=1", PgSslMode::Require);
        requests.push(Request { setting, mode });
    }
    // A shell may have set the variable for another server, so a mode of `disable` overrides it.
    let wants_root = !is_disabled || (!has_own_mode && parameters.get("sslrootcert").is_some());
    match root.as_deref() {
        Some("system") => {
            let has_mode = has_own_mode || variable("PGSSLMODE").is_some();
            let is_full = |mode| matches!(mode, PgSslMode::VerifyFull);
            if has_mode && !is_full(stated) && !requests.iter().any(|one| is_full(one.mode)) {
                return Err("sslrootcert=system needs sslmode=verify-full".to_owned());
            }
            // sqlx always adds the system roots, so an empty list trusts only those.
            options = options.ssl_root_cert_from_pem(Vec::new());
            let (setting, mode) = ("sslrootcert=system", PgSslMode::VerifyFull);
            requests.push(Request { setting, mode });
        }
        Some(path) if wants_root || !requests.is_empty() => {
            check_file("sslrootcert", path)?;
            let (setting, mode) = ("sslrootcert", PgSslMode::VerifyCa);
            requests.push(Request { setting, mode });
        }
        _ => {}
    }

    let strongest = requests.into_iter().max_by_key(|one| strength(one.mode));
    let raised = strongest.filter(|one| strength(one.mode) > strength(stated));
    let mode = raised.map_or(stated, |request| request.mode);
    if strength(mode) > 0 {
        for (name, variable) in [("sslcert", "PGSSLCERT"), ("sslkey", "PGSSLKEY")] {
            if let Some(path) = setting(parameters, name, variable) {
                check_file(name, &path)?;
            }
        }
    }
    Ok((options.ssl_mode(mode), raised))
}

/// Fails for a misspelt `PGSSLMODE`, which sqlx takes for `prefer`.
pub(crate) fn check_mode_variable() -> Result<(), String> {
    match variable("PGSSLMODE") {
        Some(mode) if mode.parse::<PgSslMode>().is_err() => Err(format!(
            "the variable PGSSLMODE is {mode:?}, but must be disable, allow, prefer, require, \
             verify-ca or verify-full"
        )),
        _ => Ok(()),
    }
}

/// Returns the requests that other clients' parameters make.
fn requests(parameters: &Parameters) -> Result<Vec<Request>, String> {
    let mut requests = Vec::new();
    let mut request = |setting, mode| requests.push(Request { setting, mode });
    let lowercase = |name| parameters.get(name).map(str::to_ascii_lowercase);
    for name in ["ssl", "requiressl"] {
        match lowercase(name).as_deref() {
            None | Some("false" | "0" | "off" | "no" | "disable" | "allow" | "prefer") => {}
            // JDBC takes a bare `ssl` for true.
            Some("" | "true" | "1" | "on" | "yes" | "require" | "no-verify") => {
                request(name, PgSslMode::Require);
            }
            Some("verify-ca") => request(name, PgSslMode::VerifyCa),
            Some("verify-full") => request(name, PgSslMode::VerifyFull),
            Some(_) => return Err(format!("{name} must be true or false")),
        }
    }
    match setting(parameters, "channel_binding", "PGCHANNELBINDING").as_deref() {
        None | Some("disable" | "prefer") => {}
        // sqlx has no channel binding. Verifying the certificate also keeps out a man in the middle.
        Some("require") => request("channel_binding=require", PgSslMode::VerifyFull),
        Some(_) => return Err("channel_binding must be disable, prefer or require".to_owned()),
    }
    if setting(parameters, "sslnegotiation", "PGSSLNEGOTIATION")
        .is_some_and(|how| how != "postgres")
    {
        request("sslnegotiation", PgSslMode::Require);
    }
    // Prisma's and JDBC's ways to ask for a verified certificate.
    if lowercase("sslaccept").is_some_and(|value| value != "accept_invalid_certs") {
        request("sslaccept", PgSslMode::VerifyFull);
    }
    if lowercase("sslfactory").is_some_and(|class| !class.ends_with("nonvalidatingfactory")) {
        request("sslfactory", PgSslMode::VerifyFull);
    }
    Ok(requests)
}

fn refuse_unsupported(parameters: &Parameters) -> Result<(), String> {
    for (name, variable, harmless) in UNSUPPORTED {
        let value = setting(parameters, name, variable);
        if value.is_some_and(|value| !harmless.contains(&&*value.to_ascii_lowercase())) {
            return Err(format!(
                "{name} (or the variable {variable}) asks for a protection that alkstore cannot \
                 enforce: remove it, and use sslmode=verify-full"
            ));
        }
    }
    if parameters.get("service").is_some() && parameters.get("sslmode").is_none() {
        let reason = "alkstore doesn't read service files, which may demand TLS: replace `service` \
                      with its settings";
        return Err(reason.to_owned());
    }
    Ok(())
}

/// Orders the modes. Those that allow plain text have strength 0.
fn strength(mode: PgSslMode) -> u8 {
    match mode {
        PgSslMode::Disable | PgSslMode::Allow | PgSslMode::Prefer => 0,
        PgSslMode::Require => 1,
        PgSslMode::VerifyCa => 2,
        PgSslMode::VerifyFull => 3,
    }
}

/// Returns a parameter, or else its environment variable.
fn setting(parameters: &Parameters, name: &str, fallback: &str) -> Option<String> {
    let value = parameters.get(name).map(str::to_owned);
    value
        .or_else(|| variable(fallback))
        .filter(|value| !value.is_empty())
}

/// An empty variable counts as unset, because that is how deployment templates pass a missing value.
fn variable(name: &str) -> Option<String> {
    let value = std::env::var_os(name).filter(|value| !value.is_empty())?;
    Some(value.to_string_lossy().into_owned())
}

/// Checks that a file is readable. sqlx's own error wouldn't say which file failed, and would be
/// classified as transient.
fn check_file(name: &str, path: &str) -> Result<(), String> {
    // sqlx also accepts inline PEM data in the environment variable.
    if path.trim_start().starts_with("-----BEGIN") {
        return Ok(());
    }
    // Don't open paths generated by the fuzzer.
    #[cfg(fuzzing)]
    let path = "";
    let opened = File::open(path).map(drop);
    opened.map_err(|error| format!("the {name} file cannot be read: {error}"))
}
