//! The list of queues that want dead job notices. A trigger on the dead jobs table enqueues the
//! notices themselves. See `docs/decisions/deaths.md`.

use alkstore::engine::DeathNotices;
use const_format::formatcp;

use crate::columns::{Columns, position};
use crate::error::SqlResult;
use crate::executor::{Executor, Row, values};
use crate::queue::row::{SETTINGS, parameters, settings, settings_values};

const PUT: &str = formatcp!(
    "INSERT OR REPLACE INTO __alkstore_death_notices (queue, {SETTINGS}) VALUES (?, {})",
    parameters!(SETTINGS)
);
pub(super) const DELETE: &str = "DELETE FROM __alkstore_death_notices WHERE queue = ?1";
const LIST: &str =
    formatcp!("SELECT queue, {SETTINGS} FROM __alkstore_death_notices ORDER BY queue");

pub(crate) async fn put(conn: &mut Executor<'_>, notices: &DeathNotices) -> SqlResult<()> {
    let row = [
        &values![&*notices.queue][..],
        &settings_values(notices.settings),
    ]
    .concat();
    conn.execute(PUT, &row).await.map(drop)
}

pub(super) async fn list(conn: &mut Executor<'_>) -> SqlResult<Vec<DeathNotices>> {
    let queue = position!([Columns::of(LIST)], "queue");
    let read = |row: &Row<'_>| {
        Ok(DeathNotices::new(
            &row.get::<String>(queue)?,
            settings(row)?,
        ))
    };
    conn.rows(LIST, &[], read).await
}
