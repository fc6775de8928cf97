//! No error, log line, `Debug` output or CLI output shows a connection string's password.

use std::fmt::Debug;
use std::fs::File;
use std::path::Path;
use std::process::Command;

use alkstore::Drivers;
use alkstore::engine::scheme;
use alkstore_contract_tests::dials;
use alkstore_postgres::sqlx::postgres::PgConnectOptions;
use alkstore_postgres::{Postgres, PostgresOptions};
use alkstore_sqlite::{Sqlite, SqliteOptions};
use fastrand::Rng;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::support::Target;

/// Each part of a password contains this, so that a partial leak is found too.
const SECRET: &str = "k7q2z9";

const SPELLINGS: &[&str] = &[
    "postgres://USER:PASS@HOST:PORT/DB",
    "POSTGRESQL://nobody:PASS@HOST:PORT/DB",
    "postgres://USER:PASS@HOST:PORT/DB?sslmode=always",
    "postgres://USER:PASS@HOST:PORT,HOST:PORT/DB",
    "postgres://USER:PASS",
    // The role and the password's leading digits parse as the server's address.
    "postgres://HOST:PORT/PASS@HOST:PORT/DB",
    "postgres://USER:x@HOST:PORT/DB?PASS=x@HOST:PORT/DB",
    "postgres:PASS@HOST/DB?host=HOST&port=PORT",
    "postgres:USER:PASS@HOST/DB?host=HOST&port=PORT",
    "postgres:/USER:PASS@HOST/DB?host=HOST&port=PORT",
    "postgres//USER:PASS@HOST:PORT/DB",
    "postgres://USER@HOST:PORT/DB?password=PASS",
    "postgres://USER@HOST:PORT/DB?password=x&PASS",
    "postgres://USER@HOST:PORT/DB?Password=PASS",
    "postgres://USER@HOST:PORT/DB?pwd=PASS",
    "postgres://USER@HOST:PORT/DB?password:PASS",
    "postgres://USER@HOST:PORT/DB&password=PASS",
    "postgres://USER@HOST:PORT/DB#password=PASS",
    "postgres://USER@HOST:PORT/DB password=PASS",
    "postgres://HOST:PORT/DB?user=USER?password=PASS",
    "postgres://HOST:PORT/DB?sslmode=disable;password=PASS",
    "postgres://HOST:PORT;user=USER;password=PASS",
    "postgresql+asyncpg://USER:PASS@HOST:PORT/DB",
    "jdbc:postgresql://HOST:PORT/DB?user=USER&password=PASS",
    "USER:PASS@HOST:PORT/DB",
    "my_role:PASS@HOST:PORT/DB",
    "//USER:PASS@HOST:PORT/DB",
    "HOST:PORT/DB?password=PASS",
    "HOST:PORT:DB:USER:PASS",
    "host=HOST port=PORT user=USER password=PASS",
    "password = 'PASS' host = HOST port = PORT",
    "User ID=USER;Pwd=PASS;Server=HOST;Port=PORT",
    r#"{"host":"HOST","port":PORT,"password":"PASS"}"#,
    "sqlite://USER:PASS@HOST:PORT/DB",
    "sqlite:app.db?password=PASS",
    "file:app.db?password=PASS",
    "Data Source=app.db;Password=PASS",
];

const PUNCTUATION: &[&str] = &[
    "@", ":", "/", "?", "#", "&", "=", ";", " ", "'", "\\", "%", "%40", "[", ".", "://", "é",
];

/// Mistakes in configuration files.
const WRAPPERS: &[&str] = &["{}", "{}", "{}", "\"{}\"", " {}", "{}\n", "DATABASE_URL={}"];

/// Returns each spelling with a plain password, and up to `variants` times with a random one.
fn connection_strings(target: &Target, variants: usize, seed: u64) -> Vec<String> {
    let server: PgConnectOptions = target.url().parse().expect("the server's URL");
    let mut rng = Rng::with_seed(seed);
    let mut pick = |from: &[&'static str]| from[rng.usize(..from.len())];
    let mut strings = Vec::new();
    for spelling in SPELLINGS {
        let spelling = spelling
            .replace("USER", server.get_username())
            .replace("HOST", server.get_host())
            .replace("PORT", &server.get_port().to_string())
            .replace("DB", server.get_database().expect("a database"));
        strings.push(spelling.replace("PASS", SECRET));
        for _ in 0..variants {
            let password = ["", pick(PUNCTUATION), pick(PUNCTUATION), ""].join(SECRET);
            // If the host is missing, nobody can tell the text after an `@` from a host.
            if spelling.ends_with(&format!("//{}:PASS", server.get_username()))
                && password.contains('@')
            {
                continue;
            }
            strings.push(pick(WRAPPERS).replace("{}", &spelling.replace("PASS", &password)));
        }
    }
    // Never connect to another host, or to the role's default database.
    let is_ours = |parsed: &PgConnectOptions| {
        (parsed.get_host(), parsed.get_port()) == (server.get_host(), server.get_port())
            && parsed.get_socket().is_none()
            && parsed.get_database().is_some()
    };
    strings.retain(|string| match string.parse::<PgConnectOptions>() {
        Ok(parsed) if scheme(string).to_lowercase().starts_with("postgres") => is_ours(&parsed),
        // The engine drops some parameters that sqlx rejects, so it might still connect.
        Err(_) if scheme(string).to_lowercase().starts_with("postgres") => {
            let address = string.split('?').next().unwrap_or_default();
            address
                .parse::<PgConnectOptions>()
                .ok()
                .is_none_or(|parsed| is_ours(&parsed))
        }
        _ => true,
    });
    strings
}

fn shown(result: alkstore::Result<impl Debug>) -> String {
    match result {
        Ok(opened) => format!("{opened:?}"),
        Err(error) => format!("{error:#} {error:?}"),
    }
}

#[track_caller]
fn assert_hidden(mut outputs: Vec<(String, String)>) {
    outputs.retain(|(_, output)| output.contains(SECRET));
    assert!(outputs.is_empty(), "{} leaks: {outputs:#?}", outputs.len());
}

#[tokio::test]
async fn the_libraries_never_show_a_postgres_password() {
    let target = Target::postgres();
    let strings = connection_strings(&target, dials::size(12, 120), dials::seed().unwrap_or(1));
    let folder = tempfile::tempdir().expect("a folder");
    let log = folder.path().join("log");
    let _logging = tracing_subscriber::fmt()
        .with_max_level(LevelFilter::TRACE)
        .with_writer(File::create(&log).expect("a log"))
        .set_default();
    let drivers = Drivers::new().with::<Sqlite>();
    let mut outputs = Vec::new();
    for (index, string) in strings.iter().enumerate() {
        let mut record = |output| outputs.push((string.clone(), output));
        record(shown(alkstore::Store::<Postgres>::open(string).await));
        record(shown(SqliteOptions::new().open(string).await));
        record(shown(drivers.open(string).await));
        let listening = PostgresOptions::new().listener_url(string);
        record(format!("{listening:?}"));
        // Only a sample, because the store connects before it parses the listener's URL.
        if index % 16 == 0 {
            record(shown(listening.open(&target.url()).await));
        }
    }
    let log = std::fs::read_to_string(log).expect("the log");
    assert!(log.contains("a URL parameter has no effect"));
    outputs.extend(log.lines().map(|line| ("log".to_owned(), line.to_owned())));
    assert_hidden(outputs);
}

fn run_in(folder: &Path, url: &str, line: &str) -> String {
    // `copy --follow` waits for this word.
    let (input, mut keyboard) = std::io::pipe().expect("a pipe");
    std::io::Write::write_all(&mut keyboard, b"switch\n").expect("it has room");
    drop(keyboard);
    let output = Command::new(env!("CARGO_BIN_EXE_alkstore"))
        .args(line.split(' ').map(|word| word.replace("{}", url)))
        .stdin(input)
        .env("ALKSTORE_URL", url)
        .current_dir(folder)
        .output()
        .expect("the CLI runs");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[test]
fn the_cli_never_shows_a_postgres_password() {
    let target = Target::postgres();
    let folder = tempfile::tempdir().expect("a folder");
    let run = |url: &str, line: &str| run_in(folder.path(), url, line);
    // With a paused queue, `copy --follow` names both databases.
    for line in ["migrate", "pause work"] {
        run("local.db", line);
    }
    let mut rng = Rng::with_seed(dials::seed().unwrap_or(2));
    let mut outputs = Vec::new();
    for string in connection_strings(&target, 1, dials::seed().unwrap_or(3)) {
        for lines in [
            &["migrate", "copy local.db {} --follow"][..],
            &["queues --url={}", "copy {} copy.db --follow"],
            &[
                "{} stats",
                "stats {}",
                "stats --json={}",
                "migrate --timeout {}",
                "--help",
            ],
        ] {
            let line = lines[rng.usize(..lines.len())];
            outputs.push((format!("{line} with {string}"), run(&string, line)));
        }
    }
    for file in folder.path().read_dir().expect("the files") {
        outputs.push(("a file name".to_owned(), format!("{file:?}")));
    }
    assert_hidden(outputs);
    for line in ["migrate", "stats"] {
        let output = run("user=app password=secret", line);
        assert!(output.contains("postgres://"), "{output}");
    }
}

#[tokio::test]
async fn an_ambiguous_postgres_url_is_refused_until_it_is_encoded() {
    let target = Target::postgres();
    let server: PgConnectOptions = target.url().parse().expect("the server's URL");
    let (role, database) = (
        server.get_username(),
        server.get_database().expect("a database"),
    );
    let address = format!("{}:{}", server.get_host(), server.get_port());
    for url in [
        format!("postgres://{role}:pwd=x@{address}/{database}"),
        format!("postgres://{role}:x@{address}/a%40b?dbname={database}"),
        format!("postgres://{role}:x@{address}/{database}?contact=a%40b"),
        format!("postgres://{role}:x@{address}/{database}?sslpassword=pwd=x"),
    ] {
        let output = crate::support::run(&url, &["migrate"], "");
        assert!(output.status.success(), "{url}: {output:?}");
    }

    let ambiguous = format!("postgres://{role}:x@{address}/{SECRET}@b");
    let listening = PostgresOptions::new().listener_url(&ambiguous);
    for refused in [
        PostgresOptions::new().open(&ambiguous).await,
        listening.open(&target.url()).await,
    ] {
        let error = shown(refused);
        assert!(
            error.contains("percent-encode") && !error.contains(SECRET),
            "{error}"
        );
    }
}

#[cfg(unix)]
#[test]
fn a_new_file_that_resembles_a_connection_string_needs_a_folder() {
    let folder = tempfile::tempdir().expect("a folder");
    for name in ["00:11:22:33:44:55", "a:b@c.db", "backup@12", "pwd=1.db"] {
        let refused = run_in(folder.path(), name, "migrate");
        let file = folder.path().join(name);
        assert!(refused.contains("`./`") && !file.exists(), "{refused}");
        run_in(folder.path(), &format!("./{name}"), "migrate");
        let existing = run_in(folder.path(), name, "queues");
        assert!(file.exists() && !existing.contains("`./`"), "{existing}");
    }
}

#[test]
fn a_hidden_value_still_names_its_flag() {
    let folder = tempfile::tempdir().expect("a folder");
    let output = run_in(folder.path(), "app.db", "enqueue mail 1 --delay 10:30pm");
    assert!(output.contains("invalid value for '--delay"), "{output}");
}
