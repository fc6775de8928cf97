//! No operation gets more expensive because of rows that it has nothing to do with.
//!
//! We run every operation on an empty database, and again next to bulk data of every kind. The
//! planner's choices depend on the statistics and on how large the tables were when it made the
//! plan, so the comparison is repeated for several histories of the database.

mod meter;
mod operations;

use alkstore_contract_tests::postgres_server::{Database, PostgresServer};
use alkstore_postgres::PostgresOptions;

use meter::{Costs, Meter};
use operations::{Client, Connections, OPERATIONS};

/// Defines the procedures `add_bulk`, `add_ready`, `add_delayed` and `delete_work`.
const BULK: &str = include_str!("unrelated/bulk.sql");

/// With the application's settings, Postgres considers caching a statement's plan on its sixth
/// execution. With the engine's, it always caches the first.
const ROUNDS_TO_CACHE_PLANS: usize = 6;

/// A new session or a page split makes one execution more expensive, but a scan affects them all.
/// So a statement only fails if it is too expensive this many times in a row.
const TRIES: usize = 8;

/// A name, the SQL that runs before plans are cached and the bulk data arrives, and the number of
/// warm-up rounds. To save time, only the history most prone to sequential scans gets all rounds.
const HISTORIES: [(&str, &[&str], usize); 5] = [
    (
        "analyzed while empty",
        &["VACUUM ANALYZE"],
        ROUNDS_TO_CACHE_PLANS,
    ),
    (
        "analyzed after being emptied",
        &[
            "CALL add_bulk(1, 1)",
            "CALL delete_work()",
            "VACUUM ANALYZE",
        ],
        1,
    ),
    ("no statistics", &[], 1),
    (
        "analyzed with a few rows",
        &["CALL add_bulk(1, 1)", "VACUUM ANALYZE"],
        1,
    ),
    (
        "analyzed with one backlog",
        &["CALL add_ready(5000)", "VACUUM ANALYZE"],
        1,
    ),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn unrelated_rows_at_most_double_the_cost_of_a_statement() {
    let Some(server) = PostgresServer::start_or_skip(&meter::server_options()) else {
        return;
    };
    let mut comparison = Comparison {
        meter: Meter::new(&server).await,
        when_empty: Vec::new(),
        failures: Vec::new(),
    };
    let original = server.create_database();
    original.sql(&PostgresOptions::new().install_sql().unwrap());
    original.sql(BULK);
    for (history, statements, rounds) in HISTORIES {
        let database = original.duplicate();
        let clients = open_clients(&database).await;
        for statement in statements {
            database.sql(statement);
        }
        warm_up(&clients, rounds).await;
        let is_first = comparison.when_empty.is_empty();
        if is_first {
            comparison.measure_empty(&clients[0]).await;
        }
        database.sql("CALL add_bulk(2, 1500)");
        comparison
            .check(&clients, &format!("{history}, cached plans"))
            .await;
        // Changing a table's privileges invalidates its plans, and leaves the statistics alone.
        database.sql("GRANT SELECT ON ALL TABLES IN SCHEMA alkstore TO PUBLIC");
        comparison
            .check(&clients[..1], &format!("{history}, new plans"))
            .await;
        if is_first {
            database.sql("ANALYZE");

            comparison.check(&clients, "fresh statistics").await;
        }
        for client in clients {
            client.close().await;
        }
    }
    assert!(
        comparison.failures.is_empty(),
        "{}",
        comparison.failures.join("\n")
    );
}

/// Two indexes over the same jobs split their pages at different times. If the planner expects one
/// row, it then prefers the smaller index plus a sort, and keeps that plan when the queue grows.
#[tokio::test]
async fn polling_does_not_scan_a_smaller_index() {
    use alkstore::engine::{ClaimRequest, Queues as _};

    let Some(server) = PostgresServer::start_or_skip(&meter::server_options()) else {
        return;
    };
    let mut meter = Meter::new(&server).await;
    let mut failures = Vec::new();
    for smaller in ["jobs_delayed", "jobs_due", "jobs_expiring"] {
        let database = server.create_database();
        let engine = super::options()
            .pool(1)
            .open(&database.url())
            .await
            .unwrap();
        database.sql(BULK);
        database.sql("CALL add_bulk(1, 300); CALL delete_work()");
        // This also records that the table is empty.
        database.sql(&format!("REINDEX INDEX alkstore.{smaller}"));
        let claims = [ClaimRequest {
            queue: "work",
            worker: "w",
            limit: 1,
        }];
        let poll = || {
            Box::pin(async {
                engine.claim_bounded(&claims.map(Into::into)).await?;
                engine.next_ready("work").await.map(drop)
            })
        };
        // The first call also reads the catalog and the deleted rows.
        poll().await.unwrap();
        let when_empty = meter.measure(poll()).await;

        database.sql("CALL add_bulk(301, 800); CALL add_delayed(20000)");
        poll().await.unwrap();
        let excess = meter.measure(poll()).await.excess_over(&when_empty);
        failures.extend(
            excess
                .into_values()
                .map(|excess| format!("{smaller}: {excess}")),
        );
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

async fn open_clients(database: &Database<'_>) -> Vec<Client> {
    let clock = alkstore::testing::Clock::new();
    let mut clients = Vec::new();
    for connections in [Connections::ByUrl, Connections::OverPool] {
        clients.push(Client::open(database, connections, &clock).await);
    }

    clients
}

async fn warm_up(clients: &[Client], rounds: usize) {
    for (name, operation) in OPERATIONS {
        for _ in 0..rounds {
            for client in clients {
                operation(client).await.expect(name);
            }
        }
    }
}

struct Comparison {
    meter: Meter,
    /// The costs of each of the [`OPERATIONS`] on an empty database.
    when_empty: Vec<Costs>,
    failures: Vec<String>,
}

impl Comparison {
    async fn measure_empty(&mut self, client: &Client) {
        for (_, operation) in OPERATIONS {
            self.when_empty
                .push(self.meter.measure(operation(client)).await);
        }
    }

    async fn check(&mut self, clients: &[Client], situation: &str) {
        for ((name, operation), when_empty) in OPERATIONS.iter().zip(&self.when_empty) {
            for client in clients {
                let mut measure = async || {
                    let costs = self.meter.measure(operation(client)).await;
                    costs.excess_over(when_empty)
                };
                let mut excess = measure().await;
                for _ in 1..TRIES {
                    if excess.is_empty() {
                        break;
                    }
                    let mut again = measure().await;
                    again.retain(|id, _| excess.contains_key(id));
                    excess = again;
                }
                let connections = client.connections;
                let describe = |excess| format!("{name} ({connections:?}, {situation}): {excess}");
                self.failures.extend(excess.into_values().map(describe));
            }
        }
    }
}
