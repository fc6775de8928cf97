//! The examples in `docs/examples/clients` as producers for a waiting worker.

use std::process::Command;
use std::time::Duration;

use alkstore_contract_tests::sql::run_client;
use alkstore_sqlite::SqliteOptions;

use crate::support::Files;

/// Runs a shell command in the folder of the examples, with the database as `$1`.
async fn run(command: &str) {
    let options = SqliteOptions::new().reread_interval(Duration::from_secs(3600));
    let files = Files::new();
    let store = files.open_with(options).await;
    let connection = rusqlite::Connection::open(files.database()).expect("it opens");
    connection
        .execute_batch("CREATE TABLE users (name TEXT)")
        .expect("a table");
    let mut client = Command::new("sh");
    client.current_dir("../docs/examples/clients");
    client.args(["-c", command, "sh", &files.database()]);
    run_client(&store, client).await;
    let users = connection.query_row("SELECT group_concat(name) FROM users", [], |row| row.get(0));
    assert_eq!(users, Ok("ada".to_owned()));
}

#[tokio::test]
#[ignore = "run by .ci/clients"]
async fn script_in_the_shell() {
    run(r#"sqlite3 "$1" < sqlite.sql"#).await;
}

#[tokio::test]
#[ignore = "run by .ci/clients"]
async fn script_in_python() {
    run(r#"/usr/bin/python3 with_sqlite3.py "$1""#).await;
}
