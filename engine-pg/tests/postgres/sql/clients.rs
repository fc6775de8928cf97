//! The examples in `docs/examples/clients` as producers for a waiting worker.

use std::process::Command;
use std::time::Duration;

use alkstore_contract_tests::sql::run_client;
use alkstore_postgres::PostgresOptions;

use crate::support::{empty_database, open_with};

/// Runs a shell command in the folder of the examples, with the database as `$1`.
async fn run(command: &str) {
    let options = PostgresOptions::new().reread_interval(Duration::from_secs(3600));
    let database = empty_database();
    let store = open_with(&database, options).await;
    database.sql("CREATE TABLE users (name text)");
    let mut client = Command::new("sh");
    client.current_dir("../docs/examples/clients");
    client.args(["-c", command, "sh", &database.url()]);
    run_client(&store, client).await;
    assert_eq!(database.sql("SELECT name FROM users"), "ada");
}

#[tokio::test]
#[ignore = "run by .ci/clients"]
async fn script_in_the_shell() {
    run(r#"psql -X "$1" -f postgres.sql"#).await;
}

#[tokio::test]
#[ignore = "run by .ci/clients"]
async fn script_in_python() {
    run(r#"/usr/bin/python3 with_psycopg.py "$1""#).await;
}
