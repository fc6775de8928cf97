//! Encrypted connections, with certificates that the command `openssl` makes.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::process::Command;

use alkstore::Store;
use alkstore_contract_tests::postgres_server::{PostgresServer, ServerOptions, Stop};
use alkstore_postgres::PostgresOptions;

/// Writes `{name}.crt` and `{name}.key`: of a CA, or for `localhost` if there is an issuer.
fn certify(folder: &str, name: &str, issuer: Option<&str>) {
    let signed = issuer.map_or(String::new(), |issuer| {
        format!(
            "-CA {issuer}.crt -CAkey {issuer}.key -addext basicConstraints=CA:FALSE \
             -addext subjectAltName=DNS:localhost"
        )
    });
    let arguments = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name} \
         -keyout {name}.key -out {name}.crt {signed}"
    );
    let output = Command::new("openssl")
        .args(arguments.split_whitespace())
        .current_dir(folder)
        .output()
        .expect("OpenSSL 3 is installed");
    assert!(output.status.success(), "{output:?}");
    let owner = fs::metadata(folder).unwrap().uid();
    for file in ["key", "crt"] {
        chown(format!("{folder}/{name}.{file}"), Some(owner), None).unwrap();
    }
}

/// Starts a server that wants a certificate of the role `app`. Returns it and the folder of the certificates.
fn start() -> Option<(PostgresServer, String)> {
    let server = PostgresServer::start_or_skip(&ServerOptions::new())?;
    let sql = |text| server.sql("postgres", text);
    let folder = sql("SHOW data_directory");
    for (name, issuer) in [
        ("ca", None),
        ("other", None),
        ("server", Some("ca")),
        ("app", Some("ca")),
    ] {
        certify(&folder, name, issuer);
    }
    let rules = "local all all trust\nhostssl all app all cert\nhostssl all all all trust\n";
    fs::write(sql("SHOW hba_file"), rules).unwrap();
    sql("CREATE ROLE app LOGIN SUPERUSER");
    sql("ALTER SYSTEM SET ssl = on");
    sql("ALTER SYSTEM SET ssl_ca_file = 'ca.crt'");
    server.stop(Stop::Fast);
    server.restart();
    Some((server, folder))
}

#[tokio::test]
async fn certificates_are_checked_as_the_url_asks() {
    let Some((server, folder)) = start() else {
        return;
    };
    let open = async |query: &str| {
        let url = format!("{}?{}", server.url("postgres"), query.replace('~', &folder));
        PostgresOptions::new().open(&url).await
    };
    for query in [
        "ssl=true",
        "sslmode=require&channel_binding=require&sslrootcert=~/ca.crt&host=localhost",
        "sslrootcert=~/ca.crt",
        "sslmode=require&sslrootcert=~/ca.crt",
        "sslmode=verify-full&sslrootcert=~/ca.crt&host=localhost",
        "sslmode=require&user=app&sslcert=~/app.crt&sslkey=~/app.key",
    ] {
        let store = Store::new(open(query).await.expect(query));
        crate::support::queue(&store, "work")
            .listen()
            .await
            .expect(query);
        store.close().await;
    }
    for (query, reason) in [
        ("sslmode=require&sslrootcert=~/other.crt", "UnknownIssuer"),
        ("sslrootcert=~/other.crt", "UnknownIssuer"),
        ("sslmode=require&sslrootcert=~/missing", "cannot be read"),
        ("sslmode=require&channel_binding=require", "channel_binding"),
        (
            "channel_binding=require&sslrootcert=~/ca.crt",
            "not valid for",
        ),
        ("sslmode=verify-ca&ssl-ca=~/other.crt", "UnknownIssuer"),
        ("sslmode=verify-full&sslrootcert=~/ca.crt", "not valid for"),
        ("sslmode=verify-ca&sslrootcert=~/missing", "cannot be read"),
        ("sslrootcert=system&host=localhost", "UnknownIssuer"),
        ("sslrootcert=system&sslmode=require", "verify-full"),
        ("sslmode=require&user=app", "authentication failed"),
    ] {
        let error = open(query).await.expect_err(query);
        let text = format!("{error:#}");
        assert!(text.contains(reason), "{query}: {text}");
        assert!(!error.is_transient(), "{query}: {text}");
    }
}

#[tokio::test]
async fn new_connections_read_renewed_certificates() {
    let Some((server, folder)) = start() else {
        return;
    };
    let query =
        "sslmode=verify-ca&sslrootcert=~/ca.crt&user=app&sslcert=~/app.crt&sslkey=~/app.key";
    let url = format!("{}?{}", server.url("postgres"), query.replace('~', &folder));
    let refreshing = PostgresOptions::new().connect_options(async |same| Ok(same));
    let mut stores = Vec::new();
    for options in [PostgresOptions::new(), refreshing] {
        stores.push(Store::new(options.open(&url).await.unwrap()));
    }
    for (name, issuer) in [("ca", None), ("server", Some("ca")), ("app", Some("ca"))] {
        certify(&folder, name, issuer);
    }
    server.stop(Stop::Fast);
    server.restart();
    for store in stores {
        let queue = crate::support::queue(&store, "work");
        crate::support::eventually(async || queue.claim_one("w").await.is_ok()).await;
        queue.listen().await.expect("the listener connects");
    }
}

#[test]
#[ignore = "needs the programs that .ci/tls builds"]
fn applications_connect_with_each_feature() {
    let Ok(programs) = std::env::var("ALKSTORE_TEST_TLS_PROGRAMS") else {
        return alkstore_contract_tests::postgres_server::skip("run .ci/tls for this test");
    };
    let (server, folder) = start().expect("Postgres is installed");
    for program in programs.lines() {
        let status = Command::new(program)
            .env("URL", server.url("postgres"))
            .env("CERTIFICATES", &folder)
            // This replaces the system's root certificates.
            .env("SSL_CERT_FILE", format!("{folder}/ca.crt"))
            .status();
        assert!(status.unwrap().success(), "{program}");
    }
}
