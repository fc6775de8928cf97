//! Finding tables that autovacuum can't keep up with.
//!
//! A count of dead rows alone says little, because a healthy queue can leave millions between two
//! vacuums. So we look at tables that consist mostly of dead rows, and ask whether their settings let
//! a vacuum start, and finish in time. That needs no privileges, unlike watching a running vacuum.
//!
//! Postgres keeps large values in a separate TOAST table, which autovacuum visits on its own. We
//! judge it like any other table, but report it under its main table's name.

use alkstore::Result;
use alkstore::engine::LaggingVacuum;
use sqlx::postgres::PgRow;

use crate::Postgres;
use crate::error::lacks_privilege;
use crate::sql::{get, literal};
use crate::statement::{Arguments, Scope, Statement};

/// Fewer dead rows than this slow nothing down noticeably, unless they are wide.
const MIN_DEAD_ROWS: i64 = 500_000;
/// Wide rows count once they fill about as much space as [`MIN_DEAD_ROWS`] narrow ones.
const MIN_DEAD_BYTES: i64 = 100_000_000;
/// Postgres splits wider values into TOAST rows of about this size.
const MAX_ROW_BYTES: i64 = 2048;
/// Autovacuum visits once a minute by default. A vacuum that takes much of that time lets the table
/// grow, which makes the next one slower still.
const MAX_VACUUM_S: f64 = 30.0;
/// An estimate of the heap and index space that a vacuum rewrites for each dead row. A table can be
/// much larger after a backlog, but a vacuum skips the pages that haven't changed.
const BYTES_PER_DEAD_ROW: i64 = 1024;
/// With suitable settings, a table is only reported at this many dead rows, and only if they aren't
/// [recent](Table::are_dead_rows_recent).
const MANY_DEAD_ROWS: i64 = 5_000_000;
/// Three of autovacuum's default intervals.
const OVERDUE_S: f64 = 180.0;
/// A job leaves two or three dead rows, and a few more if it has heartbeats or retries.
const MAX_DEAD_ROWS_PER_INSERT: i64 = 5;
/// The pace that `schema/autovacuum.sql` gives on a default server, in cost units per millisecond.
const USUAL_PACE: f64 = 2000.0 / 2.0;

/// Selects a table's own value for a setting, if it has one.
fn on_table(setting: &str) -> String {
    format!(
        "(SELECT option_value FROM pg_options_to_table(reloptions) WHERE option_name = '{setting}')"
    )
}

/// Selects the server's value for a numeric setting, or null for -1, which means that it is unset. A value that
/// only this role or session has doesn't apply to autovacuum, so we assume the default instead.
fn on_server(setting: &str) -> String {
    format!(
        "(SELECT nullif(CASE WHEN source IN ('user', 'database user', 'client', 'session') THEN boot_val ELSE setting END::float8, -1)
            FROM pg_settings WHERE name = '{setting}')"
    )
}

/// Selects the value that autovacuum uses: the table's or the server's `autovacuum_` setting. If neither is set,
/// autovacuum uses `manual_setting`, as a manual `VACUUM` does.
fn effective(manual_setting: &str) -> String {
    let setting = format!("autovacuum_{manual_setting}");
    let (table, server) = (on_table(&setting), on_server(&setting));
    let manual = on_server(manual_setting);
    format!("coalesce(nullif({table}::float8, -1), {server}, {manual})")
}

/// Lists the tables in schema `name` that have many dead rows, with the settings that apply to them.
pub(super) fn churning_tables(name: &str) -> Statement {
    // `OFFSET 0` keeps the planner from measuring other schemas' tables before it filters by schema.
    let text = format!(
        "SELECT name, setting_prefix, dead_rows, live_rows, pg_stat_get_ins_since_vacuum(relid) AS inserts_since_vacuum,
             date_part('epoch', now() - greatest(pg_stat_get_last_vacuum_time(relid), pg_stat_get_last_autovacuum_time(relid)))
                 AS since_vacuum_s,
             current_setting('autovacuum')::boolean AS is_on_for_server,
             coalesce({enabled}::boolean, true) AS is_on_for_table,
             least({threshold} + {scale_factor} * greatest(reltuples, 0), {max_threshold})::bigint AS threshold,
             least(pg_total_relation_size(relid), dead_rows * bytes_per_dead_row)
                 / current_setting('block_size')::float8 * ({read} + {write}) AS cost,
             {limit} AS cost_limit, {delay} AS cost_delay_ms
         FROM (
             SELECT format('%I.%I', nspname, owner.relname) AS name, part.oid AS relid, part.reltuples,
                 coalesce(part.reloptions, owner.reloptions) AS reloptions,
                 CASE WHEN part.relkind = 't' AND part.reloptions IS NOT NULL THEN 'toast.' ELSE '' END AS setting_prefix,
                 CASE part.relkind WHEN 't' THEN {MAX_ROW_BYTES} ELSE {BYTES_PER_DEAD_ROW} END AS bytes_per_dead_row,
                 pg_stat_get_dead_tuples(part.oid) AS dead_rows, pg_stat_get_live_tuples(part.oid) AS live_rows
             FROM pg_namespace JOIN pg_class AS owner ON owner.relnamespace = pg_namespace.oid
                 JOIN pg_class AS part ON part.oid = ANY (ARRAY[owner.oid, owner.reltoastrelid])
             WHERE nspname = {name} AND owner.relkind IN ('r', 'm')
             OFFSET 0
         ) AS tables
         WHERE CASE WHEN dead_rows >= {MIN_DEAD_ROWS} THEN true
             WHEN dead_rows * {MAX_ROW_BYTES} >= {MIN_DEAD_BYTES}
                 THEN pg_relation_size(relid)::float8 * dead_rows / (dead_rows + live_rows) >= {MIN_DEAD_BYTES}
         END
         ORDER BY dead_rows DESC, name",
        name = literal(name),
        enabled = on_table("autovacuum_enabled"),
        threshold = effective("vacuum_threshold"),
        scale_factor = effective("vacuum_scale_factor"),
        // Null before Postgres 18.
        max_threshold = effective("vacuum_max_threshold"),
        read = on_server("vacuum_cost_page_miss"),
        write = on_server("vacuum_cost_page_dirty"),
        limit = effective("vacuum_cost_limit"),
        delay = effective("vacuum_cost_delay"),
    );
    Statement::reading("checking autovacuum", "", text)
}

/// A row of [`churning_tables`].
struct Table {
    /// Quoted by the server.
    name: String,
    /// `toast.` for a TOAST table that has settings of its own. Without any, it uses those of its main table.
    setting_prefix: String,
    dead_rows: i64,
    live_rows: i64,
    inserts_since_vacuum: i64,
    since_vacuum_s: Option<f64>,
    is_on_for_server: bool,
    is_on_for_table: bool,
    /// The dead rows at which autovacuum starts.
    threshold: i64,
    /// The estimated cost of the next vacuum, in Postgres's units.
    cost: f64,
    /// A vacuum sleeps for `cost_delay_ms` whenever it has spent this much.
    cost_limit: f64,
    cost_delay_ms: f64,
}

impl Table {
    fn read(row: &PgRow) -> Result<Self> {
        Ok(Self {
            name: get(row, "name")?,
            setting_prefix: get(row, "setting_prefix")?,
            dead_rows: get(row, "dead_rows")?,
            live_rows: get(row, "live_rows")?,
            inserts_since_vacuum: get(row, "inserts_since_vacuum")?,
            since_vacuum_s: get(row, "since_vacuum_s")?,
            is_on_for_server: get(row, "is_on_for_server")?,
            is_on_for_table: get(row, "is_on_for_table")?,
            threshold: get(row, "threshold")?,
            cost: get(row, "cost")?,
            cost_limit: get(row, "cost_limit")?,
            cost_delay_ms: get(row, "cost_delay_ms")?,
        })
    }

    /// Returns whether a vacuum has just run, and the inserts since then explain the dead rows. If
    /// there are many more dead rows, a snapshot has probably kept that vacuum from removing them.
    fn are_dead_rows_recent(&self) -> bool {
        self.since_vacuum_s.is_some_and(|since| since <= OVERDUE_S)
            && self.dead_rows / MAX_DEAD_ROWS_PER_INSERT <= self.inserts_since_vacuum
    }

    fn is_too_slow(&self, pace: f64) -> bool {
        self.cost / pace / 1000.0 > MAX_VACUUM_S
    }

    /// Returns the advice and the statement for the first cause that applies.
    fn remedy(&self) -> Option<(&'static str, String)> {
        let (name, prefix) = (&self.name, &self.setting_prefix);
        let set = |settings: &str| {
            let settings = settings.replace("autovacuum_", &format!("{prefix}autovacuum_"));
            format!("ALTER TABLE {name} SET ({settings});")
        };
        Some(if !self.is_on_for_server {
            (
                "autovacuum is off: turn it on in the server's settings, and vacuum the table now",
                format!("VACUUM {name};"),
            )
        } else if !self.is_on_for_table {
            (
                "autovacuum is off for this table: turn it on",
                format!("ALTER TABLE {name} RESET ({prefix}autovacuum_enabled);"),
            )
        } else if self.dead_rows < self.live_rows {
            return None;
        } else if self.dead_rows <= self.threshold {
            (
                "autovacuum starts too late: lower its threshold",
                set("autovacuum_vacuum_threshold = 50, autovacuum_vacuum_scale_factor = 0.01"),
            )
        } else if self.is_too_slow(self.cost_limit / self.cost_delay_ms) {
            (
                "autovacuum's cost limit makes it too slow: end any long transaction that keeps the rows, or else let autovacuum run faster",
                set(if self.is_too_slow(USUAL_PACE) {
                    "autovacuum_vacuum_cost_delay = 0"
                } else {
                    "autovacuum_vacuum_cost_limit = 2000, autovacuum_vacuum_cost_delay = 2"
                }),
            )
        } else if self.dead_rows >= MANY_DEAD_ROWS && !self.are_dead_rows_recent() {
            (
                "end any long transaction, also on replicas, and vacuum the table; if this recurs, \
                 check autovacuum_naptime, autovacuum_max_workers and the disk's load",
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
        let tables = match tables.await {
            Err(error) if lacks_privilege(&error) => Vec::new(),
            tables => tables?,
        };
        let mut lags = Vec::<LaggingVacuum>::new();
        for lag in tables.into_iter().filter_map(Table::diagnose) {
            // One statement often fixes both a table and its TOAST table.
            match lags.iter_mut().find(|other| other.fix_sql == lag.fix_sql) {
                Some(other) => other.dead_rows += lag.dead_rows,
                None => lags.push(lag),
            }
        }
        Ok(lags)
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
            setting_prefix: String::new(),
            dead_rows: 6_000_000,
            live_rows: 5000,
            inserts_since_vacuum: 3_000_000,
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
    fn a_table_of_mostly_live_rows_is_only_reported_if_autovacuum_is_off() {
        let archive =
            |table: &mut Table| (table.live_rows, table.threshold) = (1_000_000_000, 10_000_000);
        assert_eq!(fix(archive), None);
        let off = fix(|table| (table.live_rows, table.is_on_for_table) = (1_000_000_000, false));
        assert!(off.is_some_and(|fix| fix.contains("autovacuum_enabled")));
    }

    #[test]
    fn rows_that_a_vacuum_has_left_are_reported() {
        let fix = fix(|table| table.inserts_since_vacuum = 1000);
        assert_eq!(fix.as_deref(), Some("VACUUM jobs;"));
    }

    #[test]
    fn an_overdue_vacuum_is_reported() {
        for since in [None, Some(600.0)] {
            let fix = fix(|table| table.since_vacuum_s = since);
            assert_eq!(fix.as_deref(), Some("VACUUM jobs;"));
        }
    }
}
