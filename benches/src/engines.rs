//! Runs a criterion bench on each engine.

#![allow(
    clippy::expect_used,
    reason = "a bench panics if its database does not open"
)]

use alkstore::{Engine, Store};
use alkstore_postgres::Postgres;
use alkstore_sqlite::Sqlite;
use alkstore_test_postgres::PostgresServer;
use criterion::Criterion;
use tokio::runtime::Runtime;

/// The engine that a bench runs on, with an empty database.
#[derive(Debug)]
pub struct BenchContext<'r, E> {
    /// Name of the engine, for the names of results.
    pub engine: &'static str,
    /// Runtime on which the store was opened.
    pub runtime: &'r Runtime,
    /// Store on the empty database.
    pub store: Store<E>,
}

/// A criterion bench that runs on any engine.
pub trait Bench {
    /// Runs the bench on one engine.
    fn run<E: Engine>(criterion: &mut Criterion, context: &BenchContext<'_, E>);
}

/// Runs a bench on SQLite in a temporary file, then on a Postgres server started for the bench.
pub fn on_each_engine<B: Bench>(criterion: &mut Criterion) {
    let runtime = &tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("the runtime starts");
    let folder = tempfile::tempdir().expect("a temporary folder");
    let path = folder.path().join("bench.db");
    let path = path.to_str().expect("the path is UTF-8");
    let store = runtime
        .block_on(Store::<Sqlite>::open(path))
        .expect("the database opens");
    B::run(
        criterion,
        &BenchContext {
            engine: "sqlite",
            runtime,
            store,
        },
    );

    let database = PostgresServer::shared().create_database();
    let store = runtime.block_on(Store::<Postgres>::open(&database.url()));
    let store = store.expect("the database opens");
    B::run(
        criterion,
        &BenchContext {
            engine: "postgres",
            runtime,
            store: store.clone(),
        },
    );
    runtime.block_on(store.close());
}
