//! The queues whose deaths leave notices. The trigger function `leave_notice` inserts those.

use alkstore::Result;
use alkstore::engine::{DeathNotices, JobSettings};
use sqlx::postgres::PgRow;

use crate::Postgres;
use crate::sql::{get, replacing};
use crate::statement::{Scope, Statement, arguments};

const SETTINGS: &str =
    "visibility_timeout_s, max_attempts, backoff_base_s, backoff_max_s, dead_letter_retention_s";

#[derive(Debug)]
pub(super) struct Statements {
    put: Statement,
    delete: Statement,
    list: Statement,
}

impl Statements {
    pub(super) fn new(schema: &str) -> Self {
        let (table, replace) = (format!("{schema}.death_notices"), replacing(SETTINGS));
        let put = format!(
            "INSERT INTO {table} (queue, {SETTINGS}) VALUES ($1, $2, $3, $4, $5, $6) ON CONFLICT (queue) DO UPDATE SET {replace}"
        );
        let delete = format!("DELETE FROM {table} WHERE queue = $1 RETURNING queue");
        let list = format!("SELECT queue, {SETTINGS} FROM {table} ORDER BY queue");
        Self {
            put: Statement::new("storing notices of deaths", put),
            delete: Statement::new("deleting notices of deaths", delete),
            list: Statement::reading("listing notices of deaths", list),
        }
    }
}

impl Postgres {
    pub(crate) async fn store_notices(
        &self,
        scope: Scope<'_>,
        notices: &DeathNotices,
    ) -> Result<()> {
        let (inner, settings) = (self.inner(), notices.settings);
        let arguments = || {
            arguments![
                &*notices.queue,
                settings.visibility_timeout_s,
                settings.max_attempts,
                settings.backoff_base_s,
                settings.backoff_max_s,
                settings.dead_letter_retention_s
            ]
        };
        inner
            .run(scope, &inner.statements.operate.deaths.put, arguments)
            .await
            .map(drop)
    }

    pub(super) async fn delete_notices(&self, queue: &str) -> Result<bool> {
        let (inner, delete) = (self.inner(), &self.inner().statements.operate.deaths.delete);
        inner
            .run_any(Scope::AutoCommit, delete, || arguments![queue])
            .await
    }

    pub(super) async fn list_notices(&self) -> Result<Vec<DeathNotices>> {
        let (inner, list) = (self.inner(), &self.inner().statements.operate.deaths.list);
        let read = |row: &PgRow| {
            let settings = JobSettings {
                visibility_timeout_s: get(row, "visibility_timeout_s")?,
                max_attempts: get(row, "max_attempts")?,
                backoff_base_s: get(row, "backoff_base_s")?,
                backoff_max_s: get(row, "backoff_max_s")?,
                dead_letter_retention_s: get(row, "dead_letter_retention_s")?,
            };
            Ok(DeathNotices::new(&get::<String>(row, "queue")?, settings))
        };
        inner
            .read(Scope::AutoCommit, list, Default::default, read)
            .await
    }
}
