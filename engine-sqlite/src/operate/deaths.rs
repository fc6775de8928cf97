//! The list of queues that want dead job notices. A trigger on the dead jobs table enqueues the
//! notices themselves. See `docs/decisions/deaths.md`.

use alkstore::engine::DeathNotices;
use const_format::formatcp;

use crate::error::SqlResult;
use crate::executor::{Executor, Row, values};
use crate::queue::row::{SETTINGS, of_settings, parameters, settings};

const PUT: &str = formatcp!(
    "INSERT OR REPLACE INTO __alkstore_death_notices (queue, {SETTINGS}) VALUES (?, {})",
    parameters!(SETTINGS)
);
pub(super) const DELETE: &str = "DELETE FROM __alkstore_death_notices WHERE queue = ?1";
const LIST: &str =
    formatcp!("SELECT queue, {SETTINGS} FROM __alkstore_death_notices ORDER BY queue");

pub(crate) async fn put(x: &mut Executor<'_>, notices: &DeathNotices) -> SqlResult<()> {
    let row = [
        &values![&*notices.queue][..],
        &of_settings(notices.settings),
    ]
    .concat();
    x.execute(PUT, &row).await.map(drop)
}

pub(super) async fn list(x: &mut Executor<'_>) -> SqlResult<Vec<DeathNotices>> {
    let read = |row: &Row<'_>| Ok(DeathNotices::new(&row.get::<String>(0)?, settings(row)?));
    x.rows(LIST, &[], read).await
}
