//! `doctor`'s check for Postgres settings that lose commits.

use alkstore_contract_tests::postgres_server::{PostgresServer, ServerOptions};
use rstest::rstest;

use crate::support::run;

#[rstest]
#[case("fsync", "off", 3)]
#[case("synchronous_commit", "off", 3)]
#[case("synchronous_commit", "local", 0)]
fn doctor_reports_postgres_settings_that_lose_commits(
    #[case] name: &str,
    #[case] value: &str,
    #[case] status: i32,
) {
    let options = ServerOptions::new().durable(true).setting(name, value);
    let Some(server) = PostgresServer::start_or_skip(&options) else {
        return;
    };
    let url = server.url("postgres");
    assert!(run(&url, &["migrate"], "").status.success());
    let output = run(&url, &["doctor"], "");
    assert_eq!(output.status.code(), Some(status), "{output:?}");
    let is_named = String::from_utf8_lossy(&output.stdout).contains(name);
    assert_eq!(is_named, status != 0, "{output:?}");
}
