//! Counting the pages that each statement touches, including statements inside functions.
//!
//! Unlike the table statistics, `pg_stat_statements` is up to date as soon as a statement ends. So
//! sessions can stay open and keep their cached plans.

use std::collections::BTreeMap;

use alkstore_contract_tests::postgres_server::{PostgresServer, ServerOptions};
use futures::future::LocalBoxFuture;
use sqlx::{Connection as _, Executor as _, PgConnection};

/// Extra pages allowed per call, because a lookup in an empty table touches almost none. A scan of
/// any kind of bulk job touches hundreds.
const ALLOWANCE: i64 = 20;

pub(super) fn server_options() -> ServerOptions {
    ServerOptions::new()
        .setting("autovacuum", "off")
        .setting("shared_preload_libraries", "pg_stat_statements")
        .setting("pg_stat_statements.track", "all")
        .setting("pg_stat_statements.track_utility", "off")
}

pub(super) struct Meter(PgConnection);

impl Meter {
    pub(super) async fn new(server: &PostgresServer) -> Self {
        server.sql("postgres", "CREATE EXTENSION pg_stat_statements");
        Self(
            PgConnection::connect(&server.url("postgres"))
                .await
                .unwrap(),
        )
    }

    pub(super) async fn measure(
        &mut self,
        operation: LocalBoxFuture<'_, alkstore::Result<()>>,
    ) -> Costs {
        self.0
            .execute("SELECT pg_stat_statements_reset()")
            .await
            .unwrap();
        operation.await.unwrap();
        let read = "SELECT queryid, max((shared_blks_hit + shared_blks_read) / calls), min(left(query, 300))
            FROM pg_stat_statements WHERE strpos(query, 'alkstore') > 0 AND calls > 0 GROUP BY queryid";
        let rows: Vec<(i64, i64, String)> =
            sqlx::query_as(read).fetch_all(&mut self.0).await.unwrap();
        assert!(!rows.is_empty());
        Costs(
            rows.into_iter()
                .map(|(id, pages, text)| (id, Cost { pages, text }))
                .collect(),
        )
    }
}

/// Costs by query id. The ids depend on object ids, so they only match among copies of one database.
pub(super) struct Costs(BTreeMap<i64, Cost>);

struct Cost {
    /// Pages per call.
    pages: i64,
    text: String,
}

impl Costs {
    /// Describes the statements that cost more than twice as much as in `base`.
    pub(super) fn excess_over(&self, base: &Self) -> BTreeMap<i64, String> {
        // An operation may choose other statements this time. Compare those with its costliest one.
        let highest = base.0.values().max_by_key(|cost| cost.pages).unwrap();
        let excess = self.0.iter().filter_map(|(id, Cost { pages, text })| {
            let before = base.0.get(id).unwrap_or(highest).pages;
            (*pages > 2 * before + ALLOWANCE).then(|| {
                let text = Vec::from_iter(text.split_whitespace()).join(" ");
                (*id, format!("{before} -> {pages} pages: {text}"))
            })
        });
        excess.collect()
    }
}
