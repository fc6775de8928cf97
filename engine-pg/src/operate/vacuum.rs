//! Finding tables that autovacuum can't keep up with.
//!
//! A count of dead rows alone says little, because a healthy queue can leave millions between two
//! vacuums. So we look at tables that consist mostly of dead rows, and ask whether their settings let
//! a vacuum start, and finish in time. That needs no privileges, unlike watching a running vacuum.

use alkstore::Result;
use alkstore::engine::LaggingVacuum;
use sqlx::postgres::PgRow;

use crate::Postgres;
use crate::sql::{get, literal};
use crate::statement::{Arguments, Scope, Statement};

/// Fewer dead rows than this slow nothing down noticeably.
const MIN_DEAD_ROWS: i64 = 500_000;
/// Autovacuum visits once a minute by default. A vacuum that takes much of that time lets the table
/// grow, which makes the next one slower still.
const MAX_VACUUM_S: f64 = 30.0;
/// With suitable settings, a table is only reported if it has this many dead rows and has missed
/// several visits. The count keeps out a queue that has just become busy.
const OVERDUE_DEAD_ROWS: i64 = 5_000_000;
const OVERDUE_S: f64 = 180.0;
/// The pace that `schema/autovacuum.sql` gives on a default server, in cost units per millisecond.
const USUAL_PACE: f64 = 2000.0 / 2.0;

/// Lists the tables in schema `name` whose rows are mostly dead, with the settings that apply to them.
pub(super) fn churning_tables(name: &str) -> Statement {
    let name = literal(name);
    let on_table = |setting: &str| {
        format!(
            "(SELECT option_value FROM pg_options_to_table(reloptions) WHERE option_name = '{setting}')"
        )
    };
    // Unlike `current_setting`, the view gives no unit. -1 defers to the next place in the list.
    let on_server = |setting: &str| {
        format!("(SELECT nullif(setting::float8, -1) FROM pg_settings WHERE name = '{setting}')")
    };
    let effective = |setting: &str| {
        let own = format!("autovacuum_{setting}");
        let places = [on_server(&own), on_server(setting)];
        format!(
            "coalesce(nullif({}::float8, -1), {})",
            on_table(&own),
            places.join(", ")
        )
    };
    let text = format!(
        "SELECT format('%I.%I', schemaname, pg_class.relname) AS name, n_dead_tup AS dead_rows,
             current_setting('autovacuum')::boolean AS is_on_for_server,
             coalesce({enabled}::boolean, true) AS is_on_for_table,
             ({threshold} + {scale_factor} * greatest(reltuples, 0))::bigint AS threshold,
             -- A vacuum reads and changes about every page of such a table.
             pg_total_relation_size(relid) / current_setting('block_size')::float8 * ({read} + {write}) AS cost,
             {limit} AS cost_limit, {delay} AS cost_delay_ms,
             date_part('epoch', now() - greatest(last_vacuum, last_autovacuum)) AS since_vacuum_s
         FROM pg_stat_all_tables JOIN pg_class ON pg_class.oid = relid
         WHERE schemaname = {name} AND n_dead_tup >= greatest({MIN_DEAD_ROWS}, n_live_tup)
         ORDER BY dead_rows DESC, name",
        enabled = on_table("autovacuum_enabled"),
        threshold = effective("vacuum_threshold"),
        scale_factor = effective("vacuum_scale_factor"),
        read = on_server("vacuum_cost_page_miss"),
        write = on_server("vacuum_cost_page_dirty"),
        limit = effective("vacuum_cost_limit"),
        delay = effective("vacuum_cost_delay"),
    );
    Statement::reading("checking autovacuum", text)
}

/// A row of [`churning_tables`].
struct Table {
    /// Quoted by the server.
    name: String,
    dead_rows: i64,
    is_on_for_server: bool,
    is_on_for_table: bool,
    /// The dead rows at which autovacuum starts.
    threshold: i64,
    /// The work of one vacuum. It sleeps for `cost_delay_ms` after each `cost_limit` of that.
    cost: f64,
    cost_limit: f64,
    cost_delay_ms: f64,
    since_vacuum_s: Option<f64>,
}

impl Table {
    fn read(row: &PgRow) -> Result<Self> {
        Ok(Self {
            name: get(row, "name")?,
            dead_rows: get(row, "dead_rows")?,
            is_on_for_server: get(row, "is_on_for_server")?,
            is_on_for_table: get(row, "is_on_for_table")?,
            threshold: get(row, "threshold")?,
            cost: get(row, "cost")?,
            cost_limit: get(row, "cost_limit")?,
            cost_delay_ms: get(row, "cost_delay_ms")?,
            since_vacuum_s: get(row, "since_vacuum_s")?,
        })
    }

    /// Returns the advice and the statement for the first cause that applies.
    fn remedy(&self) -> Option<(&'static str, String)> {
        let name = &self.name;
        let set = |settings| format!("ALTER TABLE {name} SET ({settings});");
        let pace = self.cost_limit / self.cost_delay_ms;
        let vacuum_s = self.cost / pace / 1000.0;
        let is_overdue = self.since_vacuum_s.is_none_or(|since| since > OVERDUE_S);
        Some(if !self.is_on_for_server {
            (
                "autovacuum is off: turn it on in the server's settings, and vacuum the table now",
                format!("VACUUM {name};"),
            )
        } else if !self.is_on_for_table {
            (
                "autovacuum is off for this table: turn it on",
                format!("ALTER TABLE {name} RESET (autovacuum_enabled);"),
            )
        } else if self.dead_rows <= self.threshold {
            (
                "autovacuum starts too late: lower its threshold",
                set("autovacuum_vacuum_threshold = 50, autovacuum_vacuum_scale_factor = 0.01"),
            )
        } else if vacuum_s > MAX_VACUUM_S {
            let is_usual_pace_enough = self.cost / USUAL_PACE / 1000.0 <= MAX_VACUUM_S;
            (
                "autovacuum's cost limit makes it too slow: raise its pace",
                set(if is_usual_pace_enough {
                    "autovacuum_vacuum_cost_limit = 2000, autovacuum_vacuum_cost_delay = 2"
                } else {
                    "autovacuum_vacuum_cost_delay = 0"
                }),
            )
        } else if self.dead_rows >= OVERDUE_DEAD_ROWS && is_overdue {
            (
                "no vacuum has finished for minutes: vacuum the table now, and check \
                 autovacuum_naptime, autovacuum_max_workers and the disk's load",
                format!("VACUUM {name};"),
            )
        } else {
            return None;
        })
    }

    fn diagnose(self) -> Option<LaggingVacuum> {
        let mut lag = LaggingVacuum::default();
        (lag.advice, lag.fix_sql) = self.remedy()?;
        lag.table = self.name;
        lag.dead_rows = self.dead_rows;
        Some(lag)
    }
}

impl Postgres {
    pub(super) async fn find_lagging_vacuums(&self) -> Result<Vec<LaggingVacuum>> {
        let inner = self.inner();
        let list = &inner.statements.operate.churning_tables;
        let tables = inner.read(Scope::AutoCommit, list, Arguments::default, Table::read);
        Ok(Vec::from_iter(
            tables.await?.into_iter().filter_map(Table::diagnose),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cost of vacuuming a gigabyte, with the default costs per page.
    const GIGABYTE: f64 = 1e9 / 8192.0 * 22.0;

    /// `jobs` just before a vacuum, at 50,000 jobs a second with our settings.
    fn busy() -> Table {
        Table {
            name: "jobs".to_owned(),
            dead_rows: 6_000_000,
            is_on_for_server: true,
            is_on_for_table: true,
            threshold: 100,
            cost: 3.0 * GIGABYTE,
            cost_limit: 2000.0,
            cost_delay_ms: 2.0,
            since_vacuum_s: Some(60.0),
        }
    }

    fn fix(change: impl FnOnce(&mut Table)) -> Option<String> {
        let mut table = busy();
        change(&mut table);
        table.diagnose().map(|lag| lag.fix_sql)
    }

    #[test]
    fn a_busy_table_is_healthy() {
        assert_eq!(fix(|_| {}), None);
        assert_eq!(fix(|table| table.cost_delay_ms = 0.0), None);
        let first_minute =
            |table: &mut Table| (table.dead_rows, table.since_vacuum_s) = (3_000_000, None);
        assert_eq!(fix(first_minute), None);
    }

    #[test]
    fn a_slow_vacuum_gets_a_pace_that_suffices() {
        let usual = fix(|table| table.cost_limit = 200.0).expect("a finding");
        assert!(usual.contains("cost_limit = 2000"), "{usual}");
        let unlimited = fix(|table| table.cost = 20.0 * GIGABYTE).expect("a finding");
        assert!(unlimited.contains("cost_delay = 0"), "{unlimited}");
    }

    #[test]
    fn an_overdue_vacuum_is_reported() {
        for since in [None, Some(600.0)] {
            let fix = fix(|table| table.since_vacuum_s = since);
            assert_eq!(fix.as_deref(), Some("VACUUM jobs;"));
        }
    }
}
