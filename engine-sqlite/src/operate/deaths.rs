//! The queues whose deaths leave notices. A trigger on the dead jobs inserts those.

use alkstore::engine::{DeathNotices, JobSettings};

use crate::error::SqlResult;
use crate::executor::{Executor, Row, values};

const PUT: &str = "INSERT OR REPLACE INTO __alkstore_death_notices VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
pub(super) const DELETE: &str = "DELETE FROM __alkstore_death_notices WHERE queue = ?1";
const LIST: &str =
    "SELECT queue, visibility_timeout_s, max_attempts, backoff_base_s, backoff_max_s,
    dead_letter_retention_s FROM __alkstore_death_notices ORDER BY queue";

pub(crate) async fn put(x: &mut Executor<'_>, notices: &DeathNotices) -> SqlResult<()> {
    let settings = notices.settings;
    let row = values![
        &*notices.queue,
        settings.visibility_timeout_s,
        settings.max_attempts,
        settings.backoff_base_s,
        settings.backoff_max_s,
        settings.dead_letter_retention_s
    ];
    x.execute(PUT, &row).await.map(drop)
}

pub(super) async fn list(x: &mut Executor<'_>) -> SqlResult<Vec<DeathNotices>> {
    let read = |row: &Row<'_>| {
        let settings = JobSettings {
            visibility_timeout_s: row.get(1)?,
            max_attempts: row.get(2)?,
            backoff_base_s: row.get(3)?,
            backoff_max_s: row.get(4)?,
            dead_letter_retention_s: row.get(5)?,
        };
        Ok(DeathNotices::new(&row.get::<String>(0)?, settings))
    };
    x.rows(LIST, &[], read).await
}
