//! Finding indexes that are much larger than their live entries need.
//!
//! Indexes grow while an old snapshot blocks vacuum, and vacuum never shrinks them. The usual
//! estimates of bloat rely on planner statistics, which lag far behind a queue, so they would mistake
//! a new backlog for bloat. We instead sample a fixed number of the table's pages, and add up the
//! index entries that the live rows there need. That takes only the `SELECT` privilege.

use alkstore::Result;
use alkstore::engine::BloatedIndex;
use sqlx::postgres::PgRow;

use crate::Postgres;
use crate::error::lacks_privilege;
use crate::sql::{get, literal};
use crate::statement::{Arguments, Scope, Statement, arguments};

const OPERATION: &str = "checking indexes for bloat";

/// Smaller indexes aren't worth rebuilding.
const MIN_BYTES: i64 = 10 << 20;
/// How many times larger than its live entries a bloated index is. Half-empty pages and rows that
/// await the next vacuum can make a healthy index several times as large.
const MIN_RATIO: i64 = 10;
/// How much of the table is read for each index: about 1,000 pages.
const SAMPLE_BYTES: i64 = 8 << 20;
/// A sample can miss all the rows of an index that is tiny compared to its table. We skip indexes
/// below this percentage of the table's size. A larger, healthy index has rows on about ten sampled pages.
const MIN_PERCENT_OF_TABLE: i64 = 2;
/// A busy table's indexes must hold the entries of all rows that come and go between two vacuums, so a
/// rebuild wouldn't shrink them for long. We allow this much per row, which covers the longest queue name and
/// unique key on half-empty pages.
const MAX_BYTES_PER_INSERT: i64 = 1500;
/// We skip a table for this long after an autovacuum. A vacuum resets the count of inserts, and sessions take
/// a moment to report new ones, so a busy table would look idle.
const UNCOUNTED_S: i64 = 3;
/// Autovacuum's default interval.
const VACUUM_INTERVAL_S: i64 = 60;
/// A `ROW` has a 24-byte header, whereas an index entry's header and line pointer take 12 bytes.
const EXCESS_HEADER_BYTES: i64 = 12;

/// Lists the indexes in schema `name` that are large enough to examine, largest first.
pub(super) fn large_indexes(name: &str) -> Statement {
    let name = literal(name);
    let text = format!(
        "SELECT format('%I.%I', nspname, ix.relname) AS name, bytes,
             format('%I.%I', nspname, heap.relname) AS table_name, table_bytes,
             (SELECT string_agg(pg_get_indexdef(indexrelid, n, false), ', ' ORDER BY n)
                 FROM generate_series(1, indnatts) AS n) AS columns,
             coalesce(pg_get_expr(indpred, indrelid), 'true') AS predicate
         FROM (
             SELECT pg_index.*, relname, nspname FROM pg_class
             JOIN pg_namespace ON pg_namespace.oid = relnamespace
             JOIN pg_index ON indexrelid = pg_class.oid
             WHERE nspname = {name} AND relam = (SELECT oid FROM pg_am WHERE amname = 'btree')
             -- Reading a size takes a lock, so the planner must not do that before it has filtered by schema.
             OFFSET 0
         ) AS ix
         JOIN pg_class AS heap ON heap.oid = indrelid
         CROSS JOIN LATERAL (SELECT date_part('epoch', now() - greatest(
             pg_stat_get_last_vacuum_time(indrelid), pg_stat_get_last_autovacuum_time(indrelid)
         ))) AS vacuumed (ago_s)
         -- If the last vacuum is recent, we extrapolate the inserts since then to a whole interval.
         CROSS JOIN LATERAL (
             SELECT pg_stat_get_ins_since_vacuum(indrelid) * greatest({VACUUM_INTERVAL_S} / greatest(coalesce(ago_s, 'infinity'), 1), 1)
         ) AS churn (inserts_per_vacuum)
         CROSS JOIN pg_relation_size(indexrelid) AS bytes
         CROSS JOIN pg_relation_size(indrelid) AS table_bytes
         WHERE indisvalid AND bytes >= greatest({MIN_BYTES}, table_bytes * {MIN_PERCENT_OF_TABLE} / 100)
             AND bytes >= inserts_per_vacuum * {MAX_BYTES_PER_INSERT}
             AND (pg_stat_get_last_autovacuum_time(indrelid) > now() - interval '{UNCOUNTED_S} s') IS NOT TRUE
             AND has_table_privilege(indrelid, 'SELECT') AND NOT row_security_active(indrelid)
         ORDER BY bytes DESC, name"
    );
    Statement::reading(OPERATION, "", text)
}

/// A row of [`large_indexes`]. The strings are SQL, quoted by the server.
struct LargeIndex {
    name: String,
    bytes: i64,
    table_name: String,
    table_bytes: i64,
    columns: String,
    predicate: String,
}

impl LargeIndex {
    fn read(row: &PgRow) -> Result<Self> {
        Ok(Self {
            name: get(row, "name")?,
            bytes: get(row, "bytes")?,
            table_name: get(row, "table_name")?,
            table_bytes: get(row, "table_bytes")?,
            columns: get(row, "columns")?,
            predicate: get(row, "predicate")?,
        })
    }

    /// Returns a row if the index is bloated, given its size `$bytes` and the table's size `$table_bytes`.
    fn bloat_check(&self) -> Statement {
        let Self {
            table_name,
            columns,
            predicate,
            ..
        } = self;
        let fraction = format!("({SAMPLE_BYTES}::float8 / greatest($table_bytes, {SAMPLE_BYTES}))");
        // The fixed seed gives an unchanged table the same result each time.
        let text = format!(
            "SELECT FROM {table_name} TABLESAMPLE SYSTEM (100 * {fraction}) REPEATABLE (0)
             WHERE {predicate}
             HAVING coalesce(sum(pg_column_size(ROW({columns})) - {EXCESS_HEADER_BYTES}), 0)
                 / {fraction} * {MIN_RATIO} < $bytes"
        );
        Statement::reading(OPERATION, "bytes, table_bytes", text)
    }
}

impl Postgres {
    pub(super) async fn find_bloated_indexes(&self) -> Result<Vec<BloatedIndex>> {
        let inner = self.inner();
        let list = &inner.statements.operate.large_indexes;
        let large = inner.read(
            Scope::AutoCommit,
            list,
            Arguments::default,
            LargeIndex::read,
        );
        let large = match large.await {
            Err(error) if lacks_privilege(&error) => Vec::new(),
            large => large?,
        };
        let mut bloated = Vec::new();
        for index in large {
            let check = index.bloat_check();
            let sizes = || arguments![bytes = index.bytes, table_bytes = index.table_bytes];
            if inner.returns_row(Scope::AutoCommit, &check, sizes).await? {
                let mut found = BloatedIndex::default();
                found.rebuild_sql = format!("REINDEX INDEX CONCURRENTLY {};", index.name);
                found.name = index.name;
                found.bytes = index.bytes;
                bloated.push(found);
            }
        }
        Ok(bloated)
    }
}
