//! Configuring which queues enqueue a notice when a job dies. The notices themselves are inserted
//! by the `leave_notice` trigger function.

use alkstore::Result;
use alkstore::engine::{DeathNotices, Stamp};
use sqlx::postgres::PgRow;

use crate::Postgres;
use crate::queue::row::{SETTINGS, add_settings, settings};
use crate::sql::{get, parameters, replacing};
use crate::statement::{Scope, Statement, arguments};

#[derive(Debug)]
pub(super) struct Statements {
    put: Statement,
    delete: Statement,
    list: Statement,
    stamp: Statement,
}

impl Statements {
    pub(super) fn new(schema: &str) -> Self {
        let table = format!("{schema}.death_notices");
        let replace = replacing(SETTINGS);
        let values = parameters(SETTINGS);
        let put = format!(
            "INSERT INTO {table} (queue, {SETTINGS}) VALUES ($queue, {values}) ON CONFLICT (queue) DO UPDATE SET {replace}"
        );
        let delete = format!("DELETE FROM {table} WHERE queue = $queue RETURNING queue");
        let list = format!("SELECT queue, {SETTINGS} FROM {table} ORDER BY queue");
        Self {
            put: Statement::new(
                "enabling dead job notices",
                &format!("queue, {SETTINGS}"),
                put,
            ),
            delete: Statement::new("disabling dead job notices", "queue", delete),
            list: Statement::reading("listing dead job notices", "", list),
            stamp: Statement::reading(
                "identifying the server",
                "",
                format!("SELECT {schema}.server_stamp() AS stamp"),
            ),
        }
    }
}

impl Postgres {
    pub(crate) async fn store_notices(
        &self,
        scope: Scope<'_>,
        notices: &DeathNotices,
    ) -> Result<()> {
        let inner = self.inner();
        let put = &inner.statements.operate.deaths.put;
        let arguments = || add_settings(arguments![queue = &*notices.queue], notices.settings);
        inner.run(scope, put, arguments).await.map(drop)
    }

    pub(super) async fn delete_notices(&self, queue: &str) -> Result<bool> {
        let inner = self.inner();
        let delete = &inner.statements.operate.deaths.delete;
        inner
            .returns_row(Scope::AutoCommit, delete, || arguments![queue])
            .await
    }

    pub(super) async fn read_stamp(&self) -> Result<Stamp> {
        let inner = self.inner();
        let statement = &inner.statements.operate.deaths.stamp;
        let read = |row: &PgRow| get(row, "stamp").map(Stamp);
        let stamps = inner.read(Scope::AutoCommit, statement, Default::default, read);
        Ok(stamps.await?.pop().unwrap_or_default())
    }

    pub(super) async fn list_notices(&self) -> Result<Vec<DeathNotices>> {
        let inner = self.inner();
        let list = &inner.statements.operate.deaths.list;
        let read = |row: &PgRow| {
            let queue: String = get(row, "queue")?;
            Ok(DeathNotices::new(&queue, settings(row)?))
        };
        inner
            .read(Scope::AutoCommit, list, Default::default, read)
            .await
    }
}
