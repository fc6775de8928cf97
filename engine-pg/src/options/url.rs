//! Parsing of database URLs.

mod parameters;
mod tls;

use alkstore::engine::{Open as _, scheme, without_login};
use alkstore::{Error, Result};
use sqlx::ConnectOptions as _;
use sqlx::postgres::PgConnectOptions;
use sqlx_core::Url;

use crate::Postgres;
use crate::connect_options::APPLICATION_NAME;
use parameters::Parameters;

const EXAMPLE: &str = "postgres://role:password@host:port/database";
const UNESCAPED: &str =
    "a `/`, `?`, `#` or `@` in the password or database name must be percent-encoded";

#[derive(Debug)]
pub(crate) struct ParsedUrl {
    pub(crate) options: PgConnectOptions,
    /// See [`PostgresOptions::session_pooler`](crate::PostgresOptions::session_pooler).
    pub(crate) session_pooler: Option<bool>,
}

pub(crate) fn parse(url: &str) -> Result<ParsedUrl> {
    let refused = |reason: String| Error::InvalidArgument {
        argument: "url",
        value: without_login(url),
        reason: reason.into(),
    };
    let is_scheme = |known: &&str| known.eq_ignore_ascii_case(scheme(url));
    if !Postgres::SCHEMES.iter().any(is_scheme) {
        return Err(refused(format!("expected a URL such as `{EXAMPLE}`")));
    }
    let invalid = |reason: String| match url.split_once(['?', '#']) {
        // Hide the original reason, which may quote part of the password.
        Some((_, rest)) if rest.contains('@') => refused(UNESCAPED.to_owned()),
        _ => refused(reason),
    };
    let malformed = |error: &dyn std::error::Error| {
        invalid(format!("expected a URL such as `{EXAMPLE}`: {error}"))
    };
    let mut parsed = Url::parse(url).map_err(|error| malformed(&error))?;
    check_password_position(&parsed).map_err(|reason| refused(reason.to_owned()))?;
    let parameters = Parameters::of(&parsed).map_err(invalid)?;
    // Pass on only the parameters that sqlx knows. It logs unknown ones with their values, which
    // could be secrets.
    parsed
        .query_pairs_mut()
        .clear()
        .extend_pairs(parameters.for_driver());
    let options = PgConnectOptions::from_url(&parsed).map_err(|error| malformed(&error))?;
    let options = tls::configure(options, &parameters).map_err(invalid)?;
    let session_pooler = parameters.get("session_pooler").map(str::parse).transpose();
    let session_pooler =
        session_pooler.map_err(|_| invalid("session_pooler must be true or false".to_owned()))?;
    parameters.warn_of_ignored();
    let name = parameters.get("fallback_application_name");
    // Supported servers print all digits by default, and some poolers refuse the setting.
    let options = options.extra_float_digits(None);
    let options = match options.get_application_name() {
        Some(_) => options,
        None => options.application_name(name.unwrap_or(APPLICATION_NAME)),
    };
    Ok(ParsedUrl {
        options,
        session_pooler,
    })
}

/// Refuses a URL whose password would become part of the host, role, database or another parameter,
/// because errors from us, sqlx and the server quote those.
fn check_password_position(url: &Url) -> Result<(), &'static str> {
    let sets_password = |text: &str| {
        let text = text.to_ascii_lowercase().replace("%3d", "=");
        let text = text.replace("%20", "").replace(' ', "");
        text.contains("password=") || text.contains("pwd=")
    };
    let before_query = url.as_str().split('?').next().unwrap_or_default();
    // `options` may set a server setting with such a name.
    let mut others = url
        .query_pairs()
        .filter(|(name, _)| name != "password" && !name.starts_with("options"));
    if sets_password(before_query) || others.any(|(_, value)| sets_password(&value)) {
        return Err("parameters must follow a `?` and be separated by `&`");
    }
    // Without a `:` after the scheme's and before the `@`, there is no password.
    let before_at = url.as_str().rsplit_once('@').unwrap_or_default().0;
    let has_late_at =
        url.path().contains('@') || url.fragment().is_some_and(|text| text.contains('@'));
    if has_late_at && before_at.matches(':').count() > 1 {
        return Err(UNESCAPED);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_shows_no_password() {
        for url in [
            "postgres://app:se:c@ret@host:notaport/db",
            "postgres://app:secret@[::1/db?password=secret",
            "postgres://app:se?c@ret@host/db",
            "postgres://app:se?c=ret@host/db",
            "postgres://app:se#c?cret@host:notaport/db",
            "postgres://app:12?secret=x@host/db",
            "postgres://app:a@secret/b@host/db",
            "postgres://app:a@secret#b@host/db",
            "postgres://app:a@secret?b=c@host/db",
            "postgres://host;password=secret",
            "postgres:host=db password=secret",
            "mysql://app:secret@host/db",
            "sqlite:app.db",
            "secret",
        ] {
            let shown = parse(url).expect_err("the URL is invalid").to_string();
            assert!(url == "secret" || !shown.contains("ret"), "{shown}");
        }
    }

    #[test]
    fn misspelt_parameters_are_refused() {
        for (url, parameter) in [
            ("postgres://app:secret@host/app?sslmod=require", "sslmod"),
            (
                "postgres://host/app?sslmode=disable&conect_timeout=3",
                "conect_timeout",
            ),
            ("postgres://host/app?sslMode=require#part", "sslMode"),
            ("postgres://host/app?optionsx[a]=b", "optionsx[a]"),
        ] {
            let error = parse(url).expect_err("the parameter is unknown");
            assert!(matches!(
                error,
                Error::InvalidArgument {
                    argument: "url",
                    ..
                }
            ));
            assert!(
                error.to_string().contains(&format!("{parameter:?}")),
                "{error}"
            );
            assert!(!error.to_string().contains("secret"), "{error}");
        }
        for url in [
            "postgres://host/app?sslmode=disable&options=-c%20jit%3Doff",
            "postgres://host/app?options[jit]=off&options%5Bwork_mem%5D=1MB",
            "postgres:///app?host=/run/postgresql&",
            "postgres://app:p@ss@host/a%40b?user=me@corp&options=-c%20app.password%3Dx",
            "postgres://host/a@b",
        ] {
            parse(url).expect("the URL is valid");
        }
    }

    #[test]
    fn session_pooler_must_be_a_boolean() {
        let error = parse("postgres://host/app?session_pooler=yes").expect_err("it is no boolean");
        assert!(error.to_string().contains("true or false"), "{error}");
    }

    #[test]
    fn an_invalid_value_is_named_in_the_error() {
        let error = parse("postgres://host/app?sslmode=always").expect_err("there is no such mode");
        assert!(error.to_string().contains("always"), "{error}");
    }
}
