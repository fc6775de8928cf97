//! The rules of libpq for TLS parameters, where those of the driver differ.

use std::fs::File;
use std::io::{self, ErrorKind};

use sqlx::postgres::{PgConnectOptions, PgSslMode};

use super::parameters::{Parameters, warn_ignored};

/// Sets the mode and the root certificates. Fails if they conflict, or a file cannot be read.
pub(super) fn configure(
    mut options: PgConnectOptions,
    parameters: &Parameters,
) -> Result<PgConnectOptions, String> {
    let setting = |name: &str| {
        let variable = || std::env::var(format!("PG{}", name.to_ascii_uppercase())).ok();
        let value = parameters.get(name).map(str::to_owned).or_else(variable);
        value.filter(|value| !value.is_empty())
    };
    let (mut mode, has_mode) = (options.get_ssl_mode(), setting("sslmode").is_some());
    for name in ["ssl", "requiressl"] {
        match parameters.get(name) {
            Some("true" | "1" | "require") if !has_mode => mode = PgSslMode::Require,
            Some(_) => warn_ignored(name, "sslmode decides on encryption"),
            None => {}
        }
    }
    match (setting("sslrootcert").as_deref(), mode) {
        (Some("system"), _) => {
            if has_mode && !matches!(mode, PgSslMode::VerifyFull) {
                return Err("sslrootcert=system needs sslmode=verify-full".to_owned());
            }
            // The driver adds the roots of the system to the given ones.
            options = options.ssl_root_cert_from_pem(Vec::new());
            mode = PgSslMode::VerifyFull;
        }
        (Some(root), PgSslMode::Require | PgSslMode::VerifyCa | PgSslMode::VerifyFull) => {
            match (check_file("sslrootcert", root), mode) {
                (Ok(()), PgSslMode::Require) => mode = PgSslMode::VerifyCa,
                (Err(error), PgSslMode::Require) if error.kind() == ErrorKind::NotFound => {
                    warn_ignored("sslrootcert", "its file is missing: correct the path");
                }
                (checked, _) => checked.map_err(|error| error.to_string())?,
            }
        }
        (Some(_), _) => warn_ignored("sslrootcert", "set sslmode=verify-full"),
        (None, _) => {}
    }
    if matches!(
        mode,
        PgSslMode::Require | PgSslMode::VerifyCa | PgSslMode::VerifyFull
    ) {
        for name in ["sslcert", "sslkey"] {
            if let Some(path) = setting(name) {
                check_file(name, &path).map_err(|error| error.to_string())?;
            }
        }
    }
    Ok(options.ssl_mode(mode))
}

/// Checks that a file can be read. The driver's error would name no file, and count as transient.
fn check_file(name: &str, path: &str) -> io::Result<()> {
    // The driver also accepts the content in a variable.
    if path.trim_start().starts_with("-----BEGIN") {
        return Ok(());
    }
    // Generated paths must not reach the files of the machine.
    #[cfg(fuzzing)]
    let path = "";
    File::open(path).map(drop).map_err(|error| {
        let reason = format!("the file of {name} cannot be read: {error}");
        io::Error::new(error.kind(), reason)
    })
}
