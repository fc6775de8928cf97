//! Turns a URL's and the environment's requests for protection into a TLS mode.
//!
//! Clients have many ways to ask for protection, and sqlx knows few of them. Ignoring one would send the
//! password and the jobs in plain text. So each request either raises the mode, or is refused.

use std::fs::File;

use alkstore::Error;
use sqlx::postgres::{PgConnectOptions, PgSslMode};

use super::parameters::Parameters;
use crate::pool::ConnectError;

/// What sqlx can't enforce: the parameter, libpq's variable, and the values that demand nothing more than we do.
type Unsupported = (&'static str, &'static str, &'static [&'static str]);

const UNSUPPORTED: [Unsupported; 4] = [
    ("gssencmode", "PGGSSENCMODE", &["disable", "prefer"]),
    ("require_auth", "PGREQUIREAUTH", &[]),
    ("requirepeer", "PGREQUIREPEER", &[]),
    ("sslcertmode", "PGSSLCERTMODE", &["disable", "allow"]),
];

/// These only restrict a TLS connection, so they are harmless if there won't be one.
const UNSUPPORTED_IN_TLS: [Unsupported; 3] = [
    ("sslcrl", "PGSSLCRL", &[]),
    ("sslcrldir", "PGSSLCRLDIR", &[]),
    // rustls supports nothing older than 1.2.
    (
        "ssl_min_protocol_version",
        "PGSSLMINPROTOCOLVERSION",
        &["tlsv1", "tlsv1.1", "tlsv1.2"],
    ),
];

const CLIENT_FILES: [(&str, &str); 2] = [("sslcert", "PGSSLCERT"), ("sslkey", "PGSSLKEY")];

/// A setting that needs at least a certain mode.
#[derive(Debug, Clone, Copy)]
struct Request {
    setting: &'static str,
    mode: PgSslMode,
}

/// The settings that can make a connection fail although the URL doesn't show them.
#[derive(Debug, Clone, Copy)]
pub(super) struct Causes {
    /// The request that has raised the mode above the stated one.
    raised: Option<Request>,
    /// sqlx takes an empty variable for a file's name, and has no way to unset a client certificate.
    empty_variable: Option<&'static str>,
}

impl Causes {
    /// Adds the responsible setting to a connection's error.
    pub(super) fn explain(self, failure: ConnectError) -> Error {
        let error = failure.error;
        if let Some(name) = self.empty_variable
            && failure.lacks_file
        {
            let advice = format!("the variable {name} is empty: unset it, or name a file");
            return Error::database(advice, error);
        }
        let Some(request) = self.raised.filter(|_| failure.tls_failed) else {
            return error;
        };
        let needs = match request.mode {
            PgSslMode::VerifyFull => {
                "and a trusted certificate: if it has its own certificate authority, set sslrootcert"
            }
            PgSslMode::VerifyCa => "and a certificate from that authority",
            _ => "",
        };
        let context = format!("{}, so the server needs TLS {needs}", request.meaning());
        Error::database(context.trim_end().to_owned(), error)
    }
}

impl Request {
    fn meaning(self) -> String {
        let mode = match self.mode {
            PgSslMode::VerifyFull => "verify-full",
            PgSslMode::VerifyCa => "verify-ca",
            _ => "require",
        };
        format!("{} is read as sslmode={mode}", self.setting)
    }
}

/// Sets the mode and the root certificates. Fails if a request can't be honoured, or a file cannot be read.
pub(super) fn configure(
    mut options: PgConnectOptions,
    parameters: &Parameters,
) -> Result<(PgConnectOptions, Causes), String> {
    let raised = raising_request(&options, parameters)?;
    let mode = raised.map_or(options.get_ssl_mode(), |request| request.mode);
    let has_tls = strength(mode) > 0 && !is_socket(&options);
    match setting(parameters, "sslrootcert", "PGSSLROOTCERT") {
        Some(root) if root.value != "system" => {
            if has_tls {
                root.check_file()?;
            }
        }
        None if !is_empty("PGSSLROOTCERT") => {}
        // sqlx always adds the system roots, so an empty list trusts only those.
        _ => options = options.ssl_root_cert_from_pem(Vec::new()),
    }
    let mut empty_variable = None;
    for (name, variable) in CLIENT_FILES {
        match setting(parameters, name, variable) {
            Some(file) if has_tls => file.check_file()?,
            None if is_empty(variable) && !is_socket(&options) => {
                empty_variable.get_or_insert(variable);
            }
            _ => {}
        }
    }
    let causes = Causes {
        raised,
        empty_variable,
    };
    Ok((options.ssl_mode(mode), causes))
}

/// Fails if the environment asks for more protection than an application's pool has.
pub(crate) fn check_pool(options: &PgConnectOptions) -> Result<(), String> {
    // The pool's URL is gone, but any mode other than sqlx's default was somebody's choice.
    let parameters = match options.get_ssl_mode() {
        PgSslMode::Prefer => Parameters::default(),
        PgSslMode::Disable => return refuse(&UNSUPPORTED, &Parameters::default()),
        _ => Parameters::with_mode(),
    };
    match raising_request(options, &parameters)? {
        Some(request) => Err(format!(
            "{}, which sqlx doesn't do: build the pool from `PostgresOptions::parse_url`, or set \
             that mode",
            request.meaning()
        )),
        None => Ok(()),
    }
}

/// Returns the strongest request, if it needs more than the mode in `options`.
fn raising_request(
    options: &PgConnectOptions,
    parameters: &Parameters,
) -> Result<Option<Request>, String> {
    refuse(&UNSUPPORTED, parameters)?;
    let has_own_mode = parameters.get("sslmode").is_some();
    if !has_own_mode {
        check_mode_variable()?;
        if let Some(Setting { name, .. }) = setting(parameters, "service", "PGSERVICE") {
            return Err(format!(
                "alkstore doesn't read service files, which may demand TLS: replace `{name}` with \
                 its settings, or put an sslmode in the URL"
            ));
        }
    }
    let stated = options.get_ssl_mode();
    let is_disabled = matches!(stated, PgSslMode::Disable);
    let mut requests = requests(parameters)?;
    if has_own_mode
        && is_disabled
        && let Some(Request { setting, .. }) = requests.first()
    {
        return Err(format!("sslmode=disable contradicts {setting}: remove one"));
    }
    // libpq never uses TLS on a Unix socket, and ignores the following settings there.
    if !is_socket(options) {
        if !has_own_mode && variable("PGREQUIRESSL").is_some_and(|value| value.starts_with('1')) {
            let (setting, mode) = ("PGREQUIRESSL=1", PgSslMode::Require);
            requests.push(Request { setting, mode });
        }
        requests.extend(root_request(parameters, stated, &requests)?);
        if !is_disabled || !requests.is_empty() {
            refuse(&UNSUPPORTED_IN_TLS, parameters)?;
        }
    }
    let strongest = requests.into_iter().max_by_key(|one| strength(one.mode));
    Ok(strongest.filter(|one| strength(one.mode) > strength(stated)))
}

/// Returns the request that the root certificates imply.
fn root_request(
    parameters: &Parameters,
    stated: PgSslMode,
    others: &[Request],
) -> Result<Option<Request>, String> {
    let Some(root) = setting(parameters, "sslrootcert", "PGSSLROOTCERT") else {
        return Ok(None);
    };
    let has_own_mode = parameters.get("sslmode").is_some();
    let is_own = parameters.get("sslrootcert").is_some();
    if root.value == "system" {
        let setting = if is_own {
            "sslrootcert=system"
        } else {
            "PGSSLROOTCERT=system"
        };
        let has_mode = has_own_mode || variable("PGSSLMODE").is_some();
        let is_full = |mode| matches!(mode, PgSslMode::VerifyFull);
        if has_mode && !is_full(stated) && !others.iter().any(|one| is_full(one.mode)) {
            return Err(format!("{setting} needs sslmode=verify-full"));
        }
        let mode = PgSslMode::VerifyFull;
        return Ok(Some(Request { setting, mode }));
    }
    // A shell may have set the variable for another server, so a mode of `disable` overrides it.
    let applies =
        !matches!(stated, PgSslMode::Disable) || (is_own && !has_own_mode) || !others.is_empty();
    let (setting, mode) = (root.name, PgSslMode::VerifyCa);
    Ok(applies.then_some(Request { setting, mode }))
}

fn is_socket(options: &PgConnectOptions) -> bool {
    options.get_socket().is_some() || options.get_host().starts_with('/')
}

/// Fails for a misspelt `PGSSLMODE`, which sqlx takes for `prefer`.
fn check_mode_variable() -> Result<(), String> {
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
    if let Some(binding) = setting(parameters, "channel_binding", "PGCHANNELBINDING") {
        // sqlx has no channel binding. Verifying the certificate also keeps out a man in the middle.
        match (&*binding.value, binding.name) {
            ("disable" | "prefer", _) => {}
            ("require", "channel_binding") => {
                request("channel_binding=require", PgSslMode::VerifyFull)
            }
            ("require", _) => request("PGCHANNELBINDING=require", PgSslMode::VerifyFull),
            (_, name) => return Err(format!("{name} must be disable, prefer or require")),
        }
    }
    if let Some(negotiation) = setting(parameters, "sslnegotiation", "PGSSLNEGOTIATION")
        && negotiation.value != "postgres"
    {
        request(negotiation.name, PgSslMode::Require);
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

fn refuse(unsupported: &[Unsupported], parameters: &Parameters) -> Result<(), String> {
    for &(name, variable, harmless) in unsupported {
        if let Some(Setting { name, value }) = setting(parameters, name, variable)
            && !harmless.contains(&&*value.to_ascii_lowercase())
        {
            return Err(format!(
                "{name} asks for a protection that alkstore cannot enforce: remove it, and use \
                 sslmode=verify-full"
            ));
        }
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

/// A value, with the name of the parameter or variable that supplied it.
struct Setting {
    name: &'static str,
    value: String,
}

impl Setting {
    /// Checks that a file is readable. sqlx's own error wouldn't say which file failed, and would be
    /// classified as transient.
    fn check_file(&self) -> Result<(), String> {
        let path = self.value.as_str();
        // sqlx also accepts inline PEM data in the environment variable.
        if path.trim_start().starts_with("-----BEGIN") {
            return Ok(());
        }
        // Don't open paths generated by the fuzzer.
        #[cfg(fuzzing)]
        let path = "";
        let opened = File::open(path).map(drop);
        opened.map_err(|error| format!("the {} file cannot be read: {error}", self.name))
    }
}

/// Returns a parameter, or else its environment variable.
fn setting(parameters: &Parameters, name: &'static str, fallback: &'static str) -> Option<Setting> {
    let (name, value) = match parameters.get(name) {
        Some(value) => (name, value.to_owned()),
        None => (fallback, variable(fallback)?),
    };
    (!value.is_empty()).then_some(Setting { name, value })
}

/// An empty variable counts as unset, because that is how deployment templates pass a missing value.
fn variable(name: &str) -> Option<String> {
    let value = std::env::var_os(name).filter(|value| !value.is_empty())?;
    Some(value.to_string_lossy().into_owned())
}

fn is_empty(variable: &str) -> bool {
    std::env::var_os(variable).is_some_and(|value| value.is_empty())
}
