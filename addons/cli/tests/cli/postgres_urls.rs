//! Postgres URLs and variables that ask for protection, or name a schema.
//!
//! The CLI is a process of its own, so these tests can set libpq's variables.

use std::process::Command;

use alkstore_contract_tests::postgres_server::{PostgresServer, ServerOptions};

type Variables<'a> = &'a [(&'a str, &'a str)];

/// Runs `migrate` with only these variables. Returns its error, if it fails.
fn migrate(url: &str, variables: Variables<'_>, flags: &[&str]) -> Option<String> {
    let output = Command::new(env!("CARGO_BIN_EXE_alkstore"))
        .args(["migrate", "--url", url])
        .args(flags)
        .env_clear()
        .envs(variables.iter().copied())
        .output()
        .expect("the CLI runs");
    (!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Starts a server without TLS, and returns it with a URL that has no query.
fn plain_server() -> Option<(PostgresServer, String)> {
    let server = PostgresServer::start_or_skip(&ServerOptions::new())?;
    let port = server.address().1;
    Some((
        server,
        format!("postgres://postgres@127.0.0.1:{port}/postgres"),
    ))
}

#[test]
fn a_request_for_protection_never_reaches_postgres_in_plain_text() {
    const NO_TLS: &str = "does not support TLS";
    let Some((_server, url)) = plain_server() else {
        return;
    };
    let readable = format!("?sslrootcert={}/Cargo.toml", env!("CARGO_MANIFEST_DIR"));
    let requests: &[(&str, Variables<'_>, &str)] = &[
        ("", &[("PGSSLMODE", "verify_full")], "PGSSLMODE"),
        ("", &[("PGREQUIRESSL", "1")], NO_TLS),
        ("", &[("PGCHANNELBINDING", "require")], "channel_binding"),
        ("", &[("PGGSSENCMODE", "require")], "PGGSSENCMODE"),
        ("", &[("PGSSLROOTCERT", "/missing")], "cannot be read"),
        ("?connect_timeout=10?sslmode=verify-full", &[], "`&`"),
        ("?application_name=shop;ssl=true", &[], "`&`"),
        ("?connect_timeout=10 channel_binding=require", &[], "`&`"),
        ("#sslmode=require", &[], "`&`"),
        ("&sslmode=require", &[], "`&`"),
        ("?ssl=true", &[("PGSSLMODE", "prefer")], NO_TLS),
        ("?ssl=true", &[("PGSSLMODE", "disable")], NO_TLS),
        ("?ssl=True&sslmode=prefer", &[], NO_TLS),
        ("?ssl=verify-full", &[], NO_TLS),
        ("?ssl=always", &[], "true or false"),
        ("?ssl=true&sslmode=disable", &[], "contradicts"),
        ("?channel_binding=require", &[], "sslrootcert"),
        ("?channel_binding=required", &[], "channel_binding must be"),
        (
            "?channel_binding=require&sslmode=disable",
            &[],
            "contradicts",
        ),
        ("?sslaccept=strict", &[], NO_TLS),
        ("?sslnegotiation=direct", &[], NO_TLS),
        (&readable, &[], NO_TLS),
        ("?encrypt=true", &[], "sslmode"),
        ("?service=shop", &[], "service"),
        ("?gssencmode=require", &[], "gssencmode"),
        ("?require_auth=scram-sha-256", &[], "require_auth"),
        ("?requirepeer=postgres", &[], "requirepeer"),
        ("?sslcrl=revoked.pem", &[], "sslcrl"),
        ("?ssl_min_protocol_version=TLSv1.3", &[], "ssl_min"),
    ];
    let wrong = requests.iter().filter_map(|(query, variables, reason)| {
        let error = migrate(&format!("{url}{query}"), variables, &[]);
        let is_refused = error.as_ref().is_some_and(|error| error.contains(reason));
        (!is_refused).then(|| format!("{query} with {variables:?}: {error:?}"))
    });
    let wrong = Vec::from_iter(wrong);
    assert!(wrong.is_empty(), "{wrong:#?}");

    let others: &[(&str, Variables<'_>)] = &[
        ("", &[("PGSSLMODE", ""), ("PGREQUIRESSL", "0")]),
        ("?ssl=false&channel_binding=prefer&gssencmode=disable", &[]),
        ("?options=-c%20app.ssl%3Don", &[]),
        ("?sslmode=disable", &[("PGSSLMODE", "verify_full")]),
        ("?sslmode=disable", &[("PGSSLROOTCERT", "/missing")]),
        ("?sslmode=disable", &[("PGREQUIRESSL", "1")]),
        (
            "?channel_binding=disable",
            &[("PGCHANNELBINDING", "require")],
        ),
    ];
    for (query, variables) in others {
        let error = migrate(&format!("{url}{query}"), variables, &[]);
        assert_eq!(error, None, "{query} with {variables:?}");
    }
}

#[test]
fn a_postgres_url_that_names_a_schema_needs_the_schema_flag() {
    let Some((server, url)) = plain_server() else {
        return;
    };
    let named: &[(&str, Variables<'_>)] = &[
        ("?options=-c%20search_path%3Dstaging", &[]),
        ("?options=-csearch_path=staging,public", &[]),
        (
            "?options=-c%20jit=off%20--SEARCH-PATH=public,%5C%20staging",
            &[],
        ),
        ("?options[search_path]=%22staging%22", &[]),
        ("?schema=staging", &[]),
        ("?currentSchema=staging", &[]),
        ("?search_path=staging", &[]),
        ("", &[("PGOPTIONS", "-c search_path=staging")]),
    ];
    for (query, variables) in named {
        let error = migrate(&format!("{url}{query}"), variables, &[]).expect(query);
        for part in ["\"staging\"", "`--schema alkstore`", "starts empty"] {
            assert!(error.contains(part), "{query}: {error}");
        }
    }
    let misplaced = format!("{url}?connect_timeout=10?schema=staging");
    assert!(migrate(&misplaced, &[], &[]).is_some_and(|error| error.contains("`&`")));
    let stores = "SELECT count(*) FROM pg_namespace WHERE nspname = 'alkstore'";
    assert_eq!(server.sql("postgres", stores), "0");

    for (query, variables) in named {
        let flags = ["--schema", "alkstore"];
        let error = migrate(&format!("{url}{query}"), variables, &flags);
        assert_eq!(error, None, "{query}");
    }
    for query in [
        "?schema=public",
        "?options=-c%20search_path=%22$user%22,PUBLIC,pg_temp",
        "?options=-c%20app.search_path=staging",
    ] {
        assert_eq!(migrate(&format!("{url}{query}"), &[], &[]), None, "{query}");
    }
}
