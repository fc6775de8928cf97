//! Postgres URLs and variables that ask for protection, or name a schema.
//!
//! The CLI is a process of its own, so these tests can set libpq's variables.

use std::process::Command;

use alkstore_contract_tests::postgres_server::{PostgresServer, ServerOptions};
use alkstore_postgres::PostgresOptions;
use alkstore_postgres::sqlx::PgPool;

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
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
    let readable = format!("?sslrootcert={file}");
    let requests: &[(&str, Variables<'_>, &str)] = &[
        ("", &[("PGSSLMODE", "verify_full")], "PGSSLMODE"),
        ("", &[("PGREQUIRESSL", "1")], NO_TLS),
        ("", &[("PGCHANNELBINDING", "require")], "PGCHANNELBINDING"),
        ("", &[("PGGSSENCMODE", "require")], "PGGSSENCMODE"),
        ("", &[("PGSSLROOTCERT", "/missing")], "PGSSLROOTCERT"),
        ("", &[("PGSSLROOTCERT", file)], "PGSSLROOTCERT"),
        ("", &[("PGSSLROOTCERT", "system")], "PGSSLROOTCERT"),
        ("", &[("PGSERVICE", "shop")], "PGSERVICE"),
        ("", &[("PGSSLCRL", "revoked.pem")], "PGSSLCRL"),
        (
            "?ssl=true",
            &[("PGSSLMODE", "disable"), ("PGSSLCRL", "revoked.pem")],
            "PGSSLCRL",
        ),
        (
            "?sslmode=disable",
            &[("PGREQUIREAUTH", "gss")],
            "PGREQUIREAUTH",
        ),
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
        ("?sslmode=disable", &[("PGSERVICE", "shop")]),
        ("?sslmode=disable", &[("PGSSLCRL", "revoked.pem")]),
        (
            "?sslmode=disable",
            &[("PGSSLMINPROTOCOLVERSION", "TLSv1.3")],
        ),
        (
            "",
            &[("PGSSLCERT", ""), ("PGSSLKEY", ""), ("PGSERVICE", "")],
        ),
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
fn tls_variables_do_not_apply_to_a_postgres_socket() {
    let Some((server, _)) = plain_server() else {
        return;
    };
    for variable in [
        ("PGSSLROOTCERT", "/missing"),
        ("PGSSLROOTCERT", "system"),
        ("PGSSLCRL", "revoked.pem"),
        ("PGREQUIRESSL", "1"),
    ] {
        let error = migrate(&server.socket_url("postgres"), &[variable], &[]);
        assert_eq!(error, None, "{variable:?}");
    }
}

#[test]
fn an_empty_certificate_variable_is_ignored_or_named() {
    use std::io::{Read as _, Write as _};

    // The client reads its certificate files as soon as a server has agreed to use TLS.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    std::thread::spawn(move || {
        for mut client in listener.incoming().map_while(Result::ok) {
            client.read_exact(&mut [0; 8]).ok();
            client.write_all(b"S").ok();
        }
    });
    let url = format!("postgres://app@{address}/app");
    for variables in [
        &[("PGSSLKEY", "")][..],
        &[("PGSSLCERT", ""), ("PGSSLKEY", "")],
    ] {
        let error = migrate(&url, variables, &[]).expect("it is no server");
        assert!(error.contains(variables[0].0), "{error}");
    }
    let url = format!("{url}?sslmode=verify-full");
    let error = migrate(&url, &[("PGSSLROOTCERT", "")], &[]).expect("it is no server");
    assert!(!error.contains("No such file"), "{error}");
}

/// Runs itself in a child process, which opens the pool.
#[tokio::test]
async fn a_postgres_pool_that_ignores_a_variable_is_refused() {
    const URL: &str = "ALKSTORE_POSTGRES_TEST_DATABASE";
    const NAME: &str = "postgres_urls::a_postgres_pool_that_ignores_a_variable_is_refused";
    if let Ok(url) = std::env::var(URL) {
        let pool = PgPool::connect_lazy(&url).expect("a pool");
        let opened = PostgresOptions::new().over_pool(pool).await;
        opened.expect("the pool is accepted");
        return;
    }
    let Some((_server, url)) = plain_server() else {
        return;
    };
    let open = |query: &str, variable: (&str, &str)| {
        let output = Command::new(std::env::current_exe().expect("this program"))
            .args(["--exact", NAME])
            .env_clear()
            .envs([variable, (URL, &format!("{url}{query}"))])
            .output()
            .expect("it runs");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    for (variable, applies_without_tls) in [
        (("PGSSLMODE", "verify_full"), false),
        (("PGCHANNELBINDING", "require"), false),
        (("PGREQUIRESSL", "1"), false),
        (("PGSSLROOTCERT", "root.pem"), false),
        (("PGSSLCRL", "revoked.pem"), false),
        (("PGSERVICE", "shop"), false),
        (("PGREQUIREAUTH", "gss"), true),
        (("PGGSSENCMODE", "require"), true),
    ] {
        let output = open("", variable);
        assert!(output.contains(variable.0), "{variable:?}: {output}");
        let output = open("?sslmode=disable", variable);
        let expected = if applies_without_tls {
            variable.0
        } else {
            "1 passed"
        };
        assert!(output.contains(expected), "{variable:?}: {output}");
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
        ("?schema_search_path=staging", &[]),
        ("?defaultSchema=staging", &[]),
        ("?default_schema=staging", &[]),
        ("?schemaName=staging", &[]),
        ("?Search%20Path=staging", &[]),
        ("", &[("PGOPTIONS", "-c search_path=staging")]),
    ];
    for (query, variables) in named {
        let error = migrate(&format!("{url}{query}"), variables, &[]).expect(query);
        for part in ["\"staging\"", "`--schema alkstore`", "starts empty"] {
            assert!(error.contains(part), "{query}: {error}");
        }
    }
    for (query, reason) in [
        ("?connect_timeout=10?schema=staging", "`&`"),
        ("?connect_timeout=3?options=-csearch_path=staging", "`&`"),
        ("?connect_timeout=3?options[search_path]=staging", "`&`"),
        ("#options=-c%20search_path%3Dstaging", "`&`"),
        // The name may be part of the password.
        ("?password=a&currentSchema=staging", "the schema \"…\""),
    ] {
        let error = migrate(&format!("{url}{query}"), &[], &[]).expect(query);
        assert!(error.contains(reason), "{query}: {error}");
    }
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
        "?options[app.schema]=staging",
    ] {
        assert_eq!(migrate(&format!("{url}{query}"), &[], &[]), None, "{query}");
    }
}
