//! Runs one contract case per process, and gives `run` access to Postgres.

#![allow(dead_code, missing_docs)]

#[path = "../../engine-sqlite/tests/sqlite"]
mod sqlite {
    pub(crate) mod harness;
    mod support;
}

#[path = "../../engine-pg/tests/postgres"]
mod postgres {
    mod bouncer;
    pub(crate) mod harness;
    mod support;
}

use std::io::{read_to_string, stdin};

use alkstore_all_cases as _;
use alkstore_contract_tests::postgres_server::{PostgresServer, ServerOptions};
use alkstore_contract_tests::{__cover, __table, CaseFn, Erased};
use alkstore_postgres::PostgresOptions;

type Cases = [(&'static str, CaseFn<Erased>)];

fn main() {
    dispatch(&__table(), &__cover());
}

fn dispatch(all: &Cases, cover: &Cases) {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["all"] => all.iter().for_each(|(name, _)| println!("{name}")),
        ["cover"] => cover.iter().for_each(|(name, _)| println!("{name}")),
        ["serve", log_directory] => serve(log_directory),
        ["sql", database] => {
            let sql = read_to_string(stdin()).unwrap();
            println!("{}", PostgresServer::shared().sql(database, &sql));
        }
        [engine, name] => {
            let &(name, case) = all.iter().find(|case| case.0 == name).unwrap();
            match engine {
                "sqlite" => Erased::run::<sqlite::harness::SqliteHarness>(name, case),
                _ => Erased::run::<postgres::harness::PostgresHarness>(name, case),
            }
        }
        _ => panic!("unknown command: {arguments:?}"),
    }
}

/// Prints a new server's URL, and keeps it running until standard input closes.
fn serve(log_directory: &str) {
    let options = ServerOptions::new()
        .setting("logging_collector", "on")
        .setting("log_directory", log_directory)
        .setting("log_filename", "server.log")
        .setting("log_rotation_size", "0")
        .setting("log_line_prefix", "%d ")
        .setting("log_error_verbosity", "terse")
        .setting("log_min_error_statement", "panic");
    let server = PostgresServer::start(&options);
    server.sql("postgres", "CREATE DATABASE migrated");
    server.sql("migrated", &PostgresOptions::new().install_sql().unwrap());
    println!("{}", server.url("postgres"));
    read_to_string(stdin()).unwrap();
}
