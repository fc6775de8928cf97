//! Parsing of database URLs.

mod ambiguous;
mod parameters;
pub(super) mod search_path;
pub(super) mod tls;

use alkstore::engine::{Open as _, scheme, without_login};
use alkstore::{Error, Result};
use sqlx::ConnectOptions as _;
use sqlx::postgres::PgConnectOptions;
use sqlx_core::Url;

use crate::Postgres;
use crate::connect_options::APPLICATION_NAME;
use crate::pool::ConnectError;
use parameters::Parameters;

const EXAMPLE: &str = "postgres://role:password@host:port/database";

const ONE_HOST: &str = "only one host is supported: use an address that follows the primary, such as \
    your provider's writer endpoint, a DNS name or a proxy";

#[derive(Debug)]
pub(crate) struct ParsedUrl {
    pub(crate) options: PgConnectOptions,
    /// See [`PostgresOptions::session_pooler`](crate::PostgresOptions::session_pooler).
    pub(crate) session_pooler: Option<bool>,
    tls: tls::Causes,
    /// A schema other than `public` that the URL or `PGOPTIONS` names.
    pub(crate) schema: Option<String>,
}

impl ParsedUrl {
    /// Prepares the error of a failed connection for the caller.
    pub(crate) fn explain(&self, failure: ConnectError) -> Error {
        self.tls.explain(failure)
    }
}

/// Parses a URL for the engine's own connections.
pub(crate) fn parse(url: &str) -> Result<ParsedUrl> {
    let mut parsed = parse_unnamed(url)?;
    if parsed.options.get_application_name().is_none() {
        parsed.options = parsed.options.application_name(APPLICATION_NAME);
    }
    Ok(parsed)
}

/// Parses a URL without giving its connections our application name.
pub(crate) fn parse_unnamed(url: &str) -> Result<ParsedUrl> {
    let refused = |reason: String| Error::InvalidArgument {
        argument: "url",
        value: without_login(url),
        reason: reason.into(),
    };
    let is_scheme = |known: &&str| known.eq_ignore_ascii_case(scheme(url));
    if !Postgres::SCHEMES.iter().any(is_scheme) {
        return Err(refused(format!("expected a URL such as `{EXAMPLE}`")));
    }
    let parsed = Url::parse(url);
    if parsed.as_ref().is_ok_and(ambiguous::is_ambiguous) {
        return Err(refused(ambiguous::ADVICE.to_owned()));
    }
    let after_path = url.split_once(['?', '#']).unwrap_or_default().1;
    let invalid = |reason: String| {
        // The reason may quote part of the password.
        if after_path.contains('@') {
            refused(ambiguous::ADVICE.to_owned())
        } else {
            refused(reason)
        }
    };
    let malformed = |error: &dyn std::error::Error| {
        invalid(format!("expected a URL such as `{EXAMPLE}`: {error}"))
    };
    let mut parsed = match parsed {
        Ok(parsed) => parsed,
        Err(_) if is_host_list(address(url)) => return Err(invalid(ONE_HOST.to_owned())),
        Err(error) => return Err(malformed(&error)),
    };
    let parameters = Parameters::of(&parsed).map_err(invalid)?;
    let host = parameters
        .get("hostaddr")
        .or(parameters.get("host"))
        .or(parsed.host_str());
    if host.is_some_and(is_host_list) {
        return Err(invalid(ONE_HOST.to_owned()));
    }
    // Pass on only the parameters that sqlx knows. It logs unknown ones with their values, which
    // could be secrets.
    parsed
        .query_pairs_mut()
        .clear()
        .extend_pairs(parameters.for_driver());
    let options = PgConnectOptions::from_url(&parsed).map_err(|error| malformed(&error))?;
    let (options, tls) = tls::configure(options, &parameters).map_err(invalid)?;
    let session_pooler = parameters.get("session_pooler").map(str::parse).transpose();
    let session_pooler =
        session_pooler.map_err(|_| invalid("session_pooler must be true or false".to_owned()))?;
    parameters.warn_of_ignored();
    let name = parameters.get("fallback_application_name");
    // Supported servers print all digits by default, and some poolers refuse the setting.
    let options = options.extra_float_digits(None);
    let options = match (options.get_application_name(), name) {
        (None, Some(name)) => options.application_name(name),
        _ => options,
    };
    let schema = parameters.schema;
    let schema = schema.or_else(|| search_path::in_options(&options));
    // The name may be part of the password.
    let is_secret = after_path.contains('@');
    Ok(ParsedUrl {
        tls,
        schema: schema.map(|name| if is_secret { "…".to_owned() } else { name }),
        options,
        session_pooler,
    })
}

/// Returns the text between the login and the path, for a URL that doesn't parse.
fn address(url: &str) -> &str {
    let split = url.rsplit_once('@').or(url.split_once("://"));
    let rest = split.unwrap_or_default().1;
    rest.split(['/', '?', '#']).next().unwrap_or_default()
}

/// Recognizes libpq's `a,b`. A comma in a socket's directory is part of its name.
fn is_host_list(host: &str) -> bool {
    let is_socket = host.starts_with('/') || host.to_ascii_lowercase().starts_with("%2f");
    host.contains(',') && !is_socket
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
            "mysql://app:secret@host/db",
            "sqlite:app.db",
            "secret",
        ] {
            let shown = parse(url).expect_err("the URL is invalid").to_string();
            assert!(url == "secret" || !shown.contains("ret"), "{shown}");
        }
    }

    #[test]
    fn a_password_that_parses_as_a_host_or_database_is_refused() {
        for url in [
            "postgres://app:a@secret/b@host/db",
            "postgres://app:a@secret#b@host/db",
            "postgres://app:a@secret?b=c@host/db",
            "postgres://host;password=secret",
            "postgres:host=db password=secret",
        ] {
            let shown = parse(url).expect_err("it is ambiguous").to_string();
            assert!(
                shown.contains("percent-encode") && !shown.contains("secret"),
                "{shown}"
            );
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
    fn several_hosts_are_refused_with_advice() {
        for url in [
            "postgres://app@a:5432,b:5432/shop?target_session_attrs=read-write",
            "postgres://app:secret@a:5432,b:5432/shop",
            "postgres://app:secret@a:5432,b",
            "postgres://app:secret@a,b:5432/shop",
            "postgres://app:secret@a,b/shop",
            "postgres://app:secret@[::1]:5432,[::2]:5432/shop",
            "postgres://a:5432,b:5432/shop?password=secret",
            "postgres:///shop?host=a,b&password=secret",
            "postgres:///shop?host=a,b&port=5432,5433&password=secret",
        ] {
            let error = parse(url).expect_err("the URL has two hosts");
            let shown = format!("{error:#} {error:?}");
            assert!(shown.contains("only one host"), "{url}: {shown}");
            assert!(shown.contains("DNS name"), "{url}: {shown}");
            assert!(!shown.contains("secret"), "{shown}");
        }
    }

    #[test]
    fn other_commas_do_not_separate_hosts() {
        for url in [
            "postgres://app:a,b@host/c,d?options=-c%20search_path%3De,f",
            "postgres://app@%2Fsockets,old/shop",
            "postgres:///shop?host=/sockets,old",
        ] {
            parse(url).expect("the URL is valid");
        }
        for url in [
            "postgres://app:a,secret@host:notaport/shop",
            "postgres://app:a,secret/b@host/shop",
        ] {
            let shown = parse(url).expect_err("the URL is invalid").to_string();
            assert!(!shown.contains("only one host"), "{url}: {shown}");
            assert!(!shown.contains("secret"), "{shown}");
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
